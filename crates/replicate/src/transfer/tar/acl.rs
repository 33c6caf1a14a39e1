//! Converts POSIX access control lists between their text in archives (acl(5)) and the attribute that Linux stores.

use std::fmt::Write as _;

const VERSION: [u8; 4] = [2, 0, 0, 0];
const NO_ID: u32 = u32::MAX;
/// Each class with its tag, and its tag when it names an id.
const CLASSES: [(&str, u16, Option<u16>); 4] =
    [("user", 1, Some(2)), ("group", 4, Some(8)), ("mask", 16, None), ("other", 32, None)];
const PERMISSIONS: [(char, u16); 3] = [('r', 4), ('w', 2), ('x', 1)];

pub(super) fn to_text(attribute: &[u8]) -> Option<String> {
    let mut text = String::new();
    for entry in attribute.strip_prefix(&VERSION)?.chunks(8) {
        let &[t0, t1, p0, p1, a, b, c, d] = entry else { return None };
        let (tag, bits) = (u16::from_le_bytes([t0, t1]), u16::from_le_bytes([p0, p1]));
        let (class, plain, _) =
            CLASSES.iter().find(|(_, plain, named)| tag == *plain || Some(tag) == *named)?;
        let id = (tag != *plain).then(|| u32::from_le_bytes([a, b, c, d]).to_string());
        let letters = PERMISSIONS.map(|(letter, bit)| if bits & bit == 0 { '-' } else { letter });
        writeln!(text, "{class}:{}:{}", id.unwrap_or_default(), String::from_iter(letters)).ok()?;
    }
    Some(text)
}

/// `None` if the text is malformed, or names a user or group without its number.
pub(super) fn from_text(text: &str) -> Option<Vec<u8>> {
    let mut entries = Vec::new();
    let lines = text.split(['\n', ',']).filter_map(|line| line.split('#').next()).map(str::trim);
    for line in lines.filter(|line| !line.is_empty()) {
        let fields: Vec<&str> = line.split(':').collect();
        let ([class, name, letters] | [class, name, letters, _]) = fields[..] else { return None };
        let (_, plain, named) = CLASSES.iter().find(|(known, ..)| *known == class)?;
        let (tag, id) = match name {
            "" => (*plain, NO_ID),
            name => ((*named)?, fields.get(3).unwrap_or(&name).parse().ok()?),
        };
        let granted = PERMISSIONS.iter().filter(|(letter, _)| letters.contains(*letter));
        entries.push((tag, id, granted.map(|(_, bit)| bit).sum::<u16>()));
    }
    entries.sort_unstable();
    let mut attribute = VERSION.to_vec();
    for (tag, id, bits) in entries {
        attribute.extend([&tag.to_le_bytes()[..], &bits.to_le_bytes(), &id.to_le_bytes()].concat());
    }
    Some(attribute)
}
