//! Plain HTTP for hosts whose certificates come by ACME: answers HTTP-01 challenges (RFC 8555, section
//! 8.3) and redirects the rest. An answer needs only the account's thumbprint, so any node can give it.

use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue, LOCATION, X_CONTENT_TYPE_OPTIONS};
use hyper::{Response, StatusCode, Uri};

use crate::http::response_body::ResponseBody;
use crate::routing::table::AcmeHost;

const CHALLENGES: &str = "/.well-known/acme-challenge/";
/// The longest token that is answered.
const MAX_TOKEN: usize = 256;
const HTTPS_PORT: u16 = 443;

/// The proxy's own answer, or `None` if the request is the service's. `host` is the name of a route,
/// and `tls_port` the port of the TLS listener if that has been opened.
pub(crate) fn answer(
    acme: &AcmeHost,
    host: &str,
    target: &Uri,
    tls_port: Option<u16>,
) -> Option<Response<ResponseBody>> {
    let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let is_token = |it: &&str| (1..=MAX_TOKEN).contains(&it.len()) && it.bytes().all(is_base64);
    if let Some(token) = target.path().strip_prefix(CHALLENGES).filter(is_token) {
        let body = Bytes::from(format!("{token}.{}", acme.thumbprint));
        let mut response = Response::new(ResponseBody::text(body));
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        return Some(response);
    }
    let port = match tls_port.filter(|_| acme.redirect)? {
        HTTPS_PORT => String::new(),
        port => format!(":{port}"),
    };
    let path = target.path_and_query().map(|it| it.as_str()).filter(|it| it.starts_with('/'));
    let location = format!("https://{host}{port}{}", path.unwrap_or("/"));
    let location = HeaderValue::from_bytes(location.as_bytes()).ok()?;
    let mut response = Response::new(ResponseBody::text(Bytes::new()));
    *response.status_mut() = StatusCode::PERMANENT_REDIRECT;
    response.headers_mut().insert(LOCATION, location);
    Some(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(target: &str, redirect: bool, port: Option<u16>) -> Option<(u16, String)> {
        let acme = AcmeHost { thumbprint: "print".to_owned(), redirect };
        let response = answer(&acme, "a.example.com", &target.parse().expect(target), port)?;
        let location = response.headers().get(LOCATION).and_then(|it| it.to_str().ok());
        Some((response.status().as_u16(), location.unwrap_or_default().to_owned()))
    }

    #[test]
    fn only_well_formed_challenges_are_answered() {
        assert_eq!(
            asked(&format!("{CHALLENGES}a-_9"), true, Some(443)),
            Some((200, String::new()))
        );
        for token in ["", "a/b", "%3Cb%3E", "a.html", &"a".repeat(MAX_TOKEN + 1)] {
            assert_eq!(asked(&format!("{CHALLENGES}{token}"), false, Some(443)), None, "{token}");
        }
    }

    #[test]
    fn a_redirect_keeps_the_host_the_path_and_the_query() {
        let to = |url: &str| Some((308, url.to_owned()));
        assert_eq!(asked("/a?b=c", true, Some(443)), to("https://a.example.com/a?b=c"));
        assert_eq!(
            asked("//b.example/", true, Some(8443)),
            to("https://a.example.com:8443//b.example/")
        );
        assert_eq!(asked("*", true, Some(443)), to("https://a.example.com/"));
        assert_eq!(asked("/", true, None), None, "nothing listens for TLS");
        assert_eq!(asked("/", false, Some(443)), None);
    }
}
