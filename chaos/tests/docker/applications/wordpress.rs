//! WordPress with MariaDB, through its installer, its login form and its REST API.

use std::path::Path;

use anyhow::{Result, ensure};

use super::{Application, Browser};

const USER: &str = "anna";
const PASSWORD: &str = "only-for-tests";

pub(super) struct WordPress {
    /// The header that the REST API demands beside the login cookie.
    nonce: String,
}

impl Application for WordPress {
    const IMAGES: [(&str, &str); 2] = [("wordpress", "wordpress"), ("mariadb-auth", "mysql:8.0")];
    const SERVICE: &str = "wordpress";
    const PORT: u16 = 8080;

    fn logged_request(line: &str) -> Option<String> {
        let (client, request) = line.split_once("request from ")?.1.split_once(": ")?;
        let is_own = matches!(client, "127.0.0.1" | "::1");
        Some(request.split_once(" HTTP/1.").filter(|_| !is_own)?.0.to_owned())
    }

    async fn install(browser: &Browser) -> Result<Self> {
        let form = [
            ("weblog_title", "Tides"),
            ("user_name", USER),
            ("admin_password", PASSWORD),
            ("admin_password2", PASSWORD),
            ("admin_email", "anna@example.test"),
        ];
        let page = browser.visit("/wp-admin/install.php?step=2", &form).await?;
        ensure!(page.contains("Success!"), "the installer answers: {page}");
        let form = [("log", USER), ("pwd", PASSWORD), ("redirect_to", "/")];
        browser.visit("/wp-login.php", &form).await?;
        let nonce = browser.visit("/wp-admin/admin-ajax.php?action=rest-nonce", &[]).await?;
        Ok(Self { nonce: format!("X-WP-Nonce: {nonce}") })
    }

    async fn publish(&self, browser: &Browser, text: &str, file: &Path) -> Result<[String; 2]> {
        let file = format!("file=@{}", file.display());
        let options = ["--header", &self.nonce, "--form", &file];
        let upload = browser.call("/?rest_route=/wp/v2/media", &options, "/source_url").await?;
        let content = format!("content=<a href=\"{upload}\">{text}</a>");
        let options =
            ["--header", &self.nonce, "--data", "status=publish", "--data-urlencode", &content];
        let page = browser.call("/?rest_route=/wp/v2/posts", &options, "/link").await?;
        Ok([page, upload])
    }
}
