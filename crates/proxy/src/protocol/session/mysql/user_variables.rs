//! Finds signs of user variables in statements, because MySQL lists them only for privileged users. It
//! does not parse SQL, so it also takes some string literals for one, but not an email address.

/// Scans the statements of one session, however they are cut.
#[derive(Debug, Default)]
pub(super) struct Scanner {
    /// The last bytes, in lower case.
    recent: [u8; 5],
    pub(super) has_found: bool,
}

impl Scanner {
    pub(super) fn scan(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.has_found |= match (self.recent, byte) {
                ([.., b'@'], b'@') | ([.., b'@', b'@'], _) => false,
                ([.., b':'], b'=')
                | ([_, b's', b'e', b't', b'@'] | [b'i', b'n', b't', b'o', b'@'], _) => true,
                ([.., before, b'@'], _) => !before.is_ascii_alphanumeric(),
                _ => false,
            };
            if self.has_found {
                return;
            }
            let [_, a, b, c, d] = self.recent;
            self.recent = [a, b, c, d, byte.to_ascii_lowercase()];
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_way_to_assign_one_is_found() {
        let finds = |text: &str| {
            let mut scanner = Scanner::default();
            text.as_bytes().chunks(3).for_each(|part| scanner.scan(part));
            scanner.has_found
        };
        for text in
            ["set @a = 1", "SET@a=1", "set x=1,@`a`=1", "select@a:=1", "select 1 INTO@a", "(@a)"]
        {
            assert!(finds(text), "{text}");
        }
        for text in
            ["select @@version_comment", "set @@session.x = 1", "values ('anna@example.com')"]
        {
            assert!(!finds(text), "{text}");
        }
    }
}
