//! A wrapper for values that may hold a password. It must never get a `Display` or a `Deref`.

use std::fmt;

use serde::{Deserialize, Serialize};

/// What is shown in place of a private value.
pub const HIDDEN: &str = "(hidden)";

/// A value that no message may quote, such as a command or its output. It is stored and sent as the bare value.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Private<T>(T);

impl<T> Private<T> {
    /// Wraps a value.
    #[must_use]
    pub const fn new(value: T) -> Self {
        Self(value)
    }

    /// The value, for the program that needs it or for a reader who may see it.
    #[must_use]
    pub const fn expose(&self) -> &T {
        &self.0
    }
}

impl<T> fmt::Debug for Private<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(HIDDEN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_has_no_value() {
        assert_eq!(format!("{:?}", Some(Private::new("hunter2"))), "Some((hidden))");
    }
}
