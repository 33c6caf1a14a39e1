//! Redmine with PostgreSQL, through its forms and its REST API. A post is an issue. The server does not
//! migrate the database, so it works only if the migration job has run before it.

use std::path::Path;

use anyhow::{Context, Result};
use serde_json::json;

use super::{Application, Browser};

const PASSWORD: &str = "only-for-tests";

pub(super) struct Redmine {
    credentials: String,
}

/// Opens a form and submits it with its token against request forgery.
async fn submit(browser: &Browser, path: &str, fields: &[(&str, &str)]) -> Result<()> {
    let page = browser.visit(path, &[]).await?;
    let token = page.split("name=\"csrf-token\" content=\"").nth(1);
    let token = token.and_then(|rest| rest.split('"').next());
    let token = token.with_context(|| format!("{path} has no token: {page}"))?;
    browser.visit(path, &[fields, &[("authenticity_token", token)]].concat()).await.map(drop)
}

impl Redmine {
    async fn post(
        &self,
        browser: &Browser,
        path: &str,
        body: &str,
        member: &str,
    ) -> Result<String> {
        let media_type = if body.starts_with('@') { "octet-stream" } else { "json" };
        let header = format!("Content-Type: application/{media_type}");
        let options = ["--user", &self.credentials, "--header", &header, "--data-binary", body];
        browser.call(path, &options, member).await
    }
}

impl Application for Redmine {
    const IMAGES: [(&str, &str); 2] = [("redmine", "redmine"), ("postgres-auth", "postgres:18")];
    const SERVICE: &str = "redmine";
    const PORT: u16 = 3000;

    fn logged_request(line: &str) -> Option<String> {
        let (request, _) = line.split_once("Started ")?.1.split_once("\" for ")?;
        Some(request.replacen('"', "", 1))
    }

    async fn install(browser: &Browser) -> Result<Self> {
        submit(browser, "/login", &[("username", "admin"), ("password", "admin")]).await?;
        let form = [
            ("password", "admin"),
            ("new_password", PASSWORD),
            ("new_password_confirmation", PASSWORD),
        ];
        submit(browser, "/my/password", &form).await?;
        submit(browser, "/settings/edit", &[("settings[rest_api_enabled]", "1")]).await?;
        let redmine = Self { credentials: format!("admin:{PASSWORD}") };
        let project = json!({"project": {"name": "Tides", "identifier": "tides"}});
        redmine.post(browser, "/projects.json", &project.to_string(), "/project/id").await?;
        Ok(redmine)
    }

    async fn publish(&self, browser: &Browser, text: &str, file: &Path) -> Result<[String; 2]> {
        let file = format!("@{}", file.display());
        let token = self.post(browser, "/uploads.json", &file, "/upload/token").await?;
        let uploads = json!([{"token": token, "filename": "upload.txt"}]);
        let issue = json!({"issue": {"project_id": "tides", "subject": text, "uploads": uploads}});
        let id = self.post(browser, "/issues.json", &issue.to_string(), "/issue/id").await?;
        let attachments = format!("/issues/{id}.json?include=attachments");
        let upload = browser.call(&attachments, &[], "/issue/attachments/0/content_url").await?;
        Ok([browser.url(&format!("/issues/{id}")), upload])
    }
}
