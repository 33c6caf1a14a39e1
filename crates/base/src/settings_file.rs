//! Reads files of `NAME = VALUE` lines as people write them and editors save them. Pure.

/// The text of a file in UTF-8 or UTF-16, without its byte order mark. Invalid bytes become U+FFFD.
pub fn text(file: &[u8]) -> String {
    let wide = |unit: fn([u8; 2]) -> u16| {
        String::from_utf16_lossy(&Vec::from_iter(file.as_chunks().0.iter().copied().map(unit)))
    };
    let text = match file {
        [0xff, 0xfe, ..] => wide(u16::from_le_bytes),
        [0xfe, 0xff, ..] => wide(u16::from_be_bytes),
        _ => String::from_utf8_lossy(file).into_owned(),
    };
    text.trim_start_matches('\u{feff}').to_owned()
}

/// The numbered lines of a file in UTF-8 or UTF-16, without blank lines and comments.
pub fn lines(file: &[u8]) -> Vec<(usize, String)> {
    let text = text(file).replace("\r\n", "\n");
    let all = (1..).zip(text.split(['\n', '\r']).map(|line| line.trim().to_owned()));
    all.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')).collect()
}

/// Splits the text after `=` into the value without its quotes, and what follows it, such as a comment.
/// `None` if a quote is not closed.
pub fn value(text: &str) -> Option<(&str, &str)> {
    let trimmed = text.trim_start();
    if let Some(quote @ ('"' | '\'')) = trimmed.chars().next() {
        return trimmed[1..].split_once(quote).map(|(value, rest)| (value, rest.trim()));
    }
    let comment =
        text.match_indices('#').find(|(at, _)| text[..*at].ends_with(char::is_whitespace));
    let (value, rest) = text.split_at(comment.map_or(text.len(), |(at, _)| at));
    Some((value.trim(), rest))
}
