//! Maps Docker's volume names to the mesh's and back. Pure. The mapping is one to one.
//!
//! | Docker | the mesh |
//! |---|---|
//! | `pg-data` | `pg-data` |
//! | `shop_data`, as Compose makes it of project and volume | `shop--data` |
//! | 64 hexadecimal digits, for one that was given no name | `docker-` and the same in Base32 |

use data_encoding::{BASE32_NOPAD, HEXLOWER};
use flocker_base::Name;

/// Before the number of a volume that was given no name.
const UNNAMED: &str = "docker-";
/// The bytes of that number.
const NUMBER: usize = 32;

/// The volume that Docker calls so.
///
/// # Errors
/// What Docker is told.
pub fn of_docker(text: &str) -> Result<Name, String> {
    let number = HEXLOWER.decode(text.as_bytes()).ok().filter(|bytes| bytes.len() == NUMBER);
    let name = match number {
        Some(number) => format!("{UNNAMED}{}", BASE32_NOPAD.encode(&number).to_ascii_lowercase()),
        None => text.replace('_', "--"),
    };
    Name::new(name).ok().filter(|name| to_docker(name) == text).ok_or_else(|| {
        let shown: String = text.chars().filter(|c| !c.is_control()).take(80).collect();
        format!(
            "'{shown}' is not a valid flocker volume name: use up to 63 of a-z, 0-9, '-' and \
             '_', a letter or digit first, and no '-' before another '-' or a '_'"
        )
    })
}

/// What Docker calls the volume.
pub fn to_docker(name: &Name) -> String {
    let number = name.as_str().strip_prefix(UNNAMED).and_then(|digits| {
        let number = BASE32_NOPAD.decode(digits.to_ascii_uppercase().as_bytes()).ok();
        number.filter(|bytes| bytes.len() == NUMBER)
    });
    number.map_or_else(|| name.as_str().replace("--", "_"), |number| HEXLOWER.encode(&number))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn names_of_compose_and_of_nobody_have_a_place() {
        for (docker, mesh) in
            [("pg", "pg"), ("shop_pg-data", "shop--pg-data"), ("a_b_c", "a--b--c")]
        {
            assert_eq!(of_docker(docker).expect(docker).as_str(), mesh);
            assert_eq!(to_docker(&Name::new(mesh).expect("a name")), docker);
        }
        let unnamed = "0123456789abcdef".repeat(4);
        let name = of_docker(&unnamed).expect("a name");
        assert!(name.as_str().starts_with("docker-aerukz"), "{name}");
        assert_eq!(to_docker(&name), unnamed);
        for bad in ["", "A", "a.b", "a--b", "a-_b", "_a", "-a", "a/b", "a\n", &"z".repeat(64)] {
            let error = of_docker(bad).expect_err(bad);
            assert!(!error.contains('\n'), "{error}");
        }
    }

    proptest! {
        #[test]
        fn every_name_leads_back(text in "[a-z0-9_-]{0,64}|\\PC{0,70}|[0-9a-f]{64}") {
            if let Ok(name) = of_docker(&text) {
                prop_assert_eq!(to_docker(&name), text);
            }
        }
    }
}
