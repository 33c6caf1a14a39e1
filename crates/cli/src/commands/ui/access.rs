//! Decides which requests the page's server answers. Pure. `Host` keeps out a site whose name was pointed
//! at loopback, `Origin` any other site, and the token the other users of this machine.

use flocker_api::server::Role;
use http::header::{AUTHORIZATION, HOST, ORIGIN};
use http::{Method, Request, StatusCode};

pub(super) struct Access {
    hosts: [String; 2],
    /// Hashes of the valid `Authorization` headers. Their comparison takes constant time.
    tokens: Vec<(blake3::Hash, Role)>,
}

impl Access {
    pub(super) fn new(port: u16, read: &str, admin: Option<&str>) -> Self {
        let entry = |token: &str, role| (blake3::hash(format!("Bearer {token}").as_bytes()), role);
        let admin = admin.map(|token| entry(token, Role::Admin));
        let port = if port == 80 { String::new() } else { format!(":{port}") };
        Self {
            hosts: ["127.0.0.1", "localhost"].map(|name| format!("{name}{port}")),
            tokens: admin.into_iter().chain([entry(read, Role::Read)]).collect(),
        }
    }

    /// The role of the caller. Only an admin token allows `POST`.
    pub(super) fn check<B>(
        &self,
        request: &Request<B>,
        needs_token: bool,
    ) -> Result<Role, (StatusCode, &'static str)> {
        let header = |name| request.headers().get(name).map(|value| value.as_bytes());
        let Some(host) = self.hosts.iter().find(|host| header(HOST) == Some(host.as_bytes()))
        else {
            return Err((StatusCode::FORBIDDEN, "the Host header does not match this server"));
        };
        if header(ORIGIN).is_some_and(|origin| origin != format!("http://{host}").as_bytes()) {
            return Err((StatusCode::FORBIDDEN, "cross-site requests are not allowed"));
        }
        let has_admin = self.tokens.iter().any(|(_, role)| *role == Role::Admin);
        let is_action = request.method() == Method::POST && has_admin && needs_token;
        if request.method() != Method::GET && !is_action {
            return Err((StatusCode::METHOD_NOT_ALLOWED, "this page is read-only"));
        }
        let given = header(AUTHORIZATION).map(blake3::hash);
        match self.tokens.iter().find(|(hash, _)| Some(*hash) == given) {
            Some((_, Role::Read)) if is_action => {
                Err((StatusCode::FORBIDDEN, "this token is read-only"))
            }
            Some((_, role)) => Ok(*role),
            None if needs_token => {
                let why = "invalid token: open the address that 'flocker ui' printed";
                Err((StatusCode::UNAUTHORIZED, why))
            }
            None => Ok(Role::Read),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_needs_the_right_host_origin_method_and_token() {
        let access = Access::new(7, "secret", Some("admin"));
        for (method, host, origin, token, wanted) in [
            ("GET", "127.0.0.1:7", None, "Bearer secret", 200),
            ("GET", "localhost:7", Some("http://localhost:7"), "Bearer secret", 200),
            ("GET", "127.0.0.1:7", None, "Bearer secre", 401),
            ("GET", "127.0.0.1:7", None, "", 401),
            ("GET", "example.com:7", None, "Bearer secret", 403),
            ("GET", "127.0.0.1:7", Some("http://127.0.0.1:8"), "Bearer secret", 403),
            ("GET", "127.0.0.1:7", Some("null"), "Bearer secret", 403),
            ("POST", "127.0.0.1:7", None, "Bearer secret", 403),
            ("POST", "127.0.0.1:7", None, "", 401),
            ("POST", "127.0.0.1:7", None, "Bearer admin", 200),
            ("POST", "127.0.0.1:7", Some("null"), "Bearer admin", 403),
            ("PUT", "127.0.0.1:7", None, "Bearer admin", 405),
        ] {
            let request = Request::builder().method(method).header(HOST, host);
            let request = origin.into_iter().fold(request, |it, origin| it.header(ORIGIN, origin));
            let request = request.header(AUTHORIZATION, token).body(()).expect("a request");
            let status = access.check(&request, true).map_or_else(|it| it.0.as_u16(), |_| 200);
            assert_eq!(status, wanted, "{request:?}");
        }
    }
}
