//! The requests of OpenSSH's protocol extensions that are not relayed. None of them expects a reply.

use super::wire::{Fields, message};

/// Whether a server's message lists its host keys. Clients must know only the nodes' key.
pub(crate) fn lists_host_keys(payload: &[u8]) -> bool {
    request_name(payload) == Some(b"hostkeys-00@openssh.com")
}

/// Whether OpenSSH's client would not have sent this message directly to the server with this identification
/// string. It keeps two requests from other servers, some of which disconnect on them.
pub(crate) fn is_withheld_from(server_version: &[u8], payload: &[u8]) -> bool {
    matches!(request_name(payload), Some(b"eow@openssh.com" | b"no-more-sessions@openssh.com"))
        && !is_openssh(server_version)
}

/// Whether this identification string is that of OpenSSH.
pub(crate) fn is_openssh(version: &[u8]) -> bool {
    version.starts_with(b"SSH-2.0-OpenSSH")
}

/// The name of a global or channel request that expects no reply.
fn request_name(payload: &[u8]) -> Option<&[u8]> {
    let mut fields = match payload {
        [message::GLOBAL_REQUEST, rest @ ..]
        | [message::CHANNEL_REQUEST, _, _, _, _, rest @ ..] => Fields(rest),
        _ => return None,
    };
    let (name, wants_reply) = (fields.bytes().ok()?, fields.flag().ok()?);
    (!wants_reply).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_requests_reach_only_an_openssh_server() {
        for (payload, expected) in [
            (&b"\x62\0\0\0\x01\0\0\0\x0feow@openssh.com\0"[..], true),
            (b"\x50\0\0\0\x1cno-more-sessions@openssh.com\0", true),
            // The client would wait for the reply.
            (b"\x50\0\0\0\x1cno-more-sessions@openssh.com\x01", false),
            // Channel data, another request and a truncated one.
            (b"\x5e\0\0\0\x01\0\0\0\x0feow@openssh.com\0", false),
            (b"\x62\0\0\0\x01\0\0\0\x05shell\0", false),
            (b"\x62\0\0", false),
        ] {
            assert_eq!(is_withheld_from(b"SSH-2.0-dropbear", payload), expected, "{payload:?}");
            assert!(!is_withheld_from(b"SSH-2.0-OpenSSH_9.2", payload));
        }
    }

    #[test]
    fn a_list_of_host_keys_is_recognised() {
        assert!(lists_host_keys(b"\x50\0\0\0\x17hostkeys-00@openssh.com\0keys"));
        assert!(!lists_host_keys(b"\x50\0\0\0\x15keepalive@openssh.com\0"));
    }
}
