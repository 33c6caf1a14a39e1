//! Finds the words of a statement that concern its session, and tells them from columns of the same name. Pure.
//! The text has passed the [`Lexer`](super::lexer::Lexer).

/// A `SET` with a word that starts so can change the meaning of a statement's text.
const PARSER_SETTINGS: [&str; 5] = ["sql_mode", "names", "charset", "character", "collation"];
/// Statements that only read or write rows.
const QUERIES: [&str; 6] = ["select", "insert", "update", "delete", "replace", "with"];

/// What a server process remembers of a session's earlier statements.
#[derive(Clone, Copy, Debug)]
pub(super) enum EarlierResult {
    /// The row count and the warnings of the last statement.
    Statement,
    /// The rows that the last `SELECT` found.
    Select,
    /// The last value of a sequence.
    Sequence,
}

const fn is_separator(byte: &u8) -> bool {
    !byte.is_ascii_alphanumeric() && *byte != b'_'
}

pub(super) fn is(word: Option<&[u8]>, name: &str) -> bool {
    word.is_some_and(|word| word.eq_ignore_ascii_case(name.as_bytes()))
}

pub(super) fn words(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split(is_separator).filter(|word| !word.is_empty())
}

/// The words of those statements in the text that may do more than read or write rows.
pub(super) fn outside_queries(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let is_query = |statement| QUERIES.iter().any(|it| is(words(statement).next(), it));
    text.split(|byte| *byte == b';').filter(move |it| !is_query(it)).flat_map(words)
}

/// Whether the statement leaves the options of a `SET TRANSACTION` for a later one.
pub(super) fn begins_no_transaction(text: &[u8]) -> bool {
    let first = words(text).next();
    ["set", "show", "use", "do", "get"].iter().any(|it| is(first, it))
        || is(first, "select") && !words(text).any(|word| is(Some(word), "from"))
}

pub(super) fn changes_parser(word: &[u8]) -> bool {
    is(Some(word), "use") || PARSER_SETTINGS.iter().any(|name| is(word.get(..name.len()), name))
}

/// The results that the text asks for.
pub(super) fn earlier_results(text: &[u8]) -> impl Iterator<Item = EarlierResult> {
    let (mut at, mut last) = (0, None);
    let is_show = is(words(text).next(), "show");
    text.split(is_separator).filter_map(move |word| {
        let (before, after) = (&text[..at], &text[at + word.len()..]);
        at += word.len() + 1;
        if word.is_empty() {
            return None;
        }
        let previous = last.replace(word);
        let (is_word, follows) = (|name| is(Some(word), name), |name| is(previous, name));
        let calls = |name| {
            is_word(name)
                && after.strip_prefix(b"`").unwrap_or(after).trim_ascii_start().starts_with(b"(")
        };
        let is_variable =
            || before.trim_ascii_end().ends_with(b"@@") || follows("session") || follows("local");
        if calls("row_count")
            || (is_word("warning_count") || is_word("error_count")) && is_variable()
            || (is_word("warnings") || is_word("errors"))
                && (follows("show") || is_show && follows("count"))
            || is_word("diagnostics") && (follows("get") || follows("current"))
        {
            Some(EarlierResult::Statement)
        } else if calls("found_rows") {
            Some(EarlierResult::Select)
        } else {
            let reads_sequence = calls("lastval")
                || is_word("currval") && before.trim_ascii_end().ends_with(b".")
                || is_word("value") && follows("previous");
            reads_sequence.then_some(EarlierResult::Sequence)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_statements_that_change_the_session_outdate_prepared_ones() {
        for (text, expected) in [
            ("SELECT namespace, character_id FROM t USE INDEX (i);", false),
            ("UPDATE t SET names = 1; delete from characters", false),
            ("SELECT 1; USE other", true),
            ("BEGIN NOT ATOMIC SET NAMES latin1; END", true),
        ] {
            assert_eq!(outside_queries(text.as_bytes()).any(changes_parser), expected, "{text}");
        }
    }
}
