//! SMTP's commands and message content (RFC 5321).

pub(crate) mod command;
pub(crate) mod content;
