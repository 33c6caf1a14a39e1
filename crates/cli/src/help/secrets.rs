//! What `flocker secret` teaches.

use flocker_api::ErrorCode::{Busy, FileMissing, NoAgent, NotFound, NotPermitted};

use super::page;

pub(crate) const SECRET_SET: &str = "\
Sets the value of a secret, such as a password, key or certificate, of up to 24 KiB. Every node \
stores it encrypted, and no command prints it. Services that list it under 'secrets' in their \
deployment file read it from an in-memory file.

Without --file, the value is read from standard input, byte for byte; on a terminal, it is read \
as one line without echo. Services that use the secret are restarted when its value changes.";

pub(crate) const SECRET_LS: &str = "\
Lists secrets, when each was last set, and the services that use it. Values are never shown. With \
-q, prints only the names, one per line.";

pub(crate) const SECRET_RM: &str = "\
Removes a secret from all nodes; offline nodes remove it when they return. A secret in use cannot \
be removed: deploy the service without it first.";

pub(crate) fn secret_set() -> String {
    page(
        &[
            ("Type a password:", "flocker secret set db_password"),
            (
                "Generate a random password:",
                "openssl rand -hex 24 | flocker secret set db_password",
            ),
            (
                "Read the value from a file:",
                "flocker secret set tls_key --file /etc/ssl/private/shop.key",
            ),
        ],
        &[NoAgent, NotPermitted, FileMissing],
    )
}

pub(crate) fn secret_ls() -> String {
    page(
        &[("List secrets:", "flocker secret ls"), ("Print as JSON:", "flocker secret ls --json")],
        &[NoAgent],
    )
}

pub(crate) fn secret_rm() -> String {
    page(&[("Remove a secret:", "flocker secret rm db_password")], &[NoAgent, NotFound, Busy])
}
