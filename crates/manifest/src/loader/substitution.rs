//! Keeps the values of variables out of diagnostics, which quote the text of the file instead.

use flocker_base::Private;

use crate::error::Problem;
use crate::read;

/// A shorter value is replaced only between quotes, because it would match parts of ordinary words.
const MIN_UNQUOTED_BYTES: usize = 4;

/// A text of the file into which variables were substituted.
pub(super) struct Substitution {
    pub(super) position: usize,
    /// The path of its key.
    pub(super) path: String,
    /// The text in the file.
    pub(super) written: String,
    pub(super) result: Private<String>,
    /// The name and the value of each variable that was read.
    pub(super) variables: Vec<(String, Private<String>)>,
}

impl Substitution {
    /// Rewrites a problem of this text's line, or of a key above or below it. Others could not quote the text, and
    /// may use the same words by chance.
    pub(super) fn undo(&self, problem: &mut Problem) {
        let is_related = keys(&self.path).zip(keys(&problem.path)).all(|(own, other)| own == other);
        if !is_related && problem.line != self.position {
            return;
        }
        for text in [&mut problem.what, &mut problem.hint] {
            for (name, value) in &self.variables {
                if value.expose().len() >= MIN_UNQUOTED_BYTES {
                    *text = text.replace(value.expose(), &format!("${{{name}}}"));
                }
            }
        }
        problem.what = self.undo_quotes(&problem.what);
    }

    /// A message may quote a value that was shortened, or only a part of it.
    fn undo_quotes(&self, message: &str) -> String {
        let result = self.result.expose();
        let written = read::shown(&self.written);
        let whole = format!("'{}'", read::shown(result));
        let message = message.replace(&whole, &format!("'{written}'"));
        let restored = message.split('\'').enumerate().map(|(index, piece)| {
            let part = piece.trim_end_matches('…');
            let is_substituted = index > 0 && result.contains(part) && !self.written.contains(part);
            if is_substituted { written.as_str() } else { piece }
        });
        Vec::from_iter(restored).join("'")
    }
}

/// The keys of a path up to its first list. The second is left out, because `extends` gives a text to another service.
fn keys(path: &str) -> impl Iterator<Item = &str> {
    let mut keys = path.split('[').next().unwrap_or_default().split('.');
    keys.next().into_iter().chain(keys.skip(1))
}
