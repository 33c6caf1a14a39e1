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

/// Implements `Debug` for a struct with private fields. Each field must be listed, so a new one cannot be printed by
/// accident.
#[macro_export]
macro_rules! debug_with_private_fields {
    ($type:ident, harmless: [$($harmless:ident),*], private: [$($private:ident),*]) => {
        impl ::std::fmt::Debug for $type {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                let Self { $($harmless,)* $($private,)* } = self;
                f.debug_struct(stringify!($type))
                    $(.field(stringify!($harmless), $harmless))*
                    $(.field(stringify!($private), &$crate::Private::new($private)))*
                    .finish()
            }
        }
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_has_no_value() {
        assert_eq!(format!("{:?}", Some(Private::new("hunter2"))), "Some((hidden))");
    }

    #[test]
    fn debug_output_of_a_struct_has_only_its_harmless_values() {
        struct Login {
            port: u16,
            password: &'static str,
        }
        debug_with_private_fields!(Login, harmless: [port], private: [password]);
        let login = Login { port: 1, password: "hunter2" };
        assert_eq!(format!("{login:?}"), "Login { port: 1, password: (hidden) }");
    }
}
