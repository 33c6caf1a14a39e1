//! Decides which requests the page's server answers. Pure. `Host` keeps out a site whose name was pointed
//! at loopback, `Origin` any other site, and the token the other users of this machine.

use http::header::{AUTHORIZATION, HOST, ORIGIN};
use http::{Method, Request, StatusCode};

pub(super) struct Access {
    hosts: [String; 2],
    /// Of the expected `Authorization` header. Such hashes are compared in constant time.
    authorization: blake3::Hash,
}

impl Access {
    pub(super) fn new(port: u16, token: &str) -> Self {
        let port = if port == 80 { String::new() } else { format!(":{port}") };
        Self {
            hosts: ["127.0.0.1", "localhost"].map(|name| format!("{name}{port}")),
            authorization: blake3::hash(format!("Bearer {token}").as_bytes()),
        }
    }

    pub(super) fn check(
        &self,
        request: &Request<()>,
        needs_token: bool,
    ) -> Result<(), (StatusCode, &'static str)> {
        let header = |name| request.headers().get(name).map(|value| value.as_bytes());
        let Some(host) = self.hosts.iter().find(|host| header(HOST) == Some(host.as_bytes()))
        else {
            return Err((StatusCode::FORBIDDEN, "the Host header does not match this server"));
        };
        if header(ORIGIN).is_some_and(|origin| origin != format!("http://{host}").as_bytes()) {
            return Err((StatusCode::FORBIDDEN, "cross-site requests are not allowed"));
        }
        if request.method() != Method::GET {
            return Err((StatusCode::METHOD_NOT_ALLOWED, "this page is read-only"));
        }
        if needs_token && header(AUTHORIZATION).map(blake3::hash) != Some(self.authorization) {
            let why = "invalid token: open the address that 'flocker ui' printed";
            return Err((StatusCode::UNAUTHORIZED, why));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_needs_the_right_host_origin_method_and_token() {
        let access = Access::new(7, "secret");
        for (method, host, origin, token, wanted) in [
            ("GET", "127.0.0.1:7", None, "Bearer secret", 200),
            ("GET", "localhost:7", Some("http://localhost:7"), "Bearer secret", 200),
            ("GET", "127.0.0.1:7", None, "Bearer secre", 401),
            ("GET", "127.0.0.1:7", None, "", 401),
            ("GET", "example.com:7", None, "Bearer secret", 403),
            ("GET", "127.0.0.1:7", Some("http://127.0.0.1:8"), "Bearer secret", 403),
            ("GET", "127.0.0.1:7", Some("null"), "Bearer secret", 403),
            ("POST", "127.0.0.1:7", None, "Bearer secret", 405),
        ] {
            let request = Request::builder().method(method).header(HOST, host);
            let request = origin.into_iter().fold(request, |it, origin| it.header(ORIGIN, origin));
            let request = request.header(AUTHORIZATION, token).body(()).expect("a request");
            let status = access.check(&request, true).map_or_else(|it| it.0.as_u16(), |()| 200);
            assert_eq!(status, wanted, "{request:?}");
        }
    }
}
