//! Which datasets there are, and their properties that are numbers. With the feature `libzfs` the machine's own library
//! is asked first, which takes no new process; whatever it can't tell, the program is asked, and says what is wrong.

use std::io;

use super::pool::Pool;
use crate::error::{BackendError, Result};

/// Datasets by their names, each with the value of one property.
pub(crate) type Numbers = Vec<(String, u64)>;

impl Pool {
    /// The names of our dataset and of those right below it.
    pub(crate) fn inventory(&self) -> Result<Vec<String>> {
        if let Some(found) = self.ask_library(&self.dataset, 1, "used") {
            return Ok(found.into_iter().map(|(name, _used)| name).collect());
        }
        let args = ["list", "-H", "-r", "-d", "1", "-t", "filesystem", "-o", "name", &self.dataset];
        Ok(self.programs.zfs("list", &args)?.lines().map(str::to_owned).collect())
    }

    /// A property of one dataset or snapshot.
    pub(crate) fn number(&self, name: &str, property: &'static str) -> Result<u64> {
        if let Some([(_, number)]) = self.ask_library(name, 0, property).as_deref() {
            return Ok(*number);
        }
        let said = self.programs.zfs("inspect", &["get", "-Hp", "-o", "value", property, name])?;
        let odd = |_cause| io::Error::other(format!("unexpected value for '{property}'"));
        said.trim().parse().map_err(|cause| BackendError::io("inspect", name, odd(cause)))
    }

    /// The datasets of all volumes to which something was written since their newest snapshots. OpenZFS only.
    pub(crate) fn written_to(&self) -> Result<Vec<String>> {
        if let Some(mut found) = self.ask_library(&self.dataset, 2, "written") {
            found.retain(|(_, written)| *written != 0);
            return Ok(found.into_iter().map(|(name, _)| name).collect());
        }
        let args = ["list", "-Hp", "-r", "-d", "2", "-t", "filesystem", "-o", "name,written"];
        Ok(not_zero(&self.programs.zfs("list", &[&args[..], &[&self.dataset]].concat())?))
    }

    #[cfg(feature = "libzfs")]
    fn ask_library(&self, name: &str, depth: u8, property: &'static str) -> Option<Numbers> {
        self.libzfs.as_ref()?.numbers(name, depth, property)
    }

    #[cfg(not(feature = "libzfs"))]
    const fn ask_library(&self, _name: &str, _depth: u8, _property: &str) -> Option<Numbers> {
        None
    }
}

/// The names in a listing that have another value than 0 beside them.
fn not_zero(listing: &str) -> Vec<String> {
    let lines = listing.lines().filter_map(|line| line.split_once('\t'));
    lines.filter(|(_, value)| *value != "0").map(|(name, _)| name.to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_not_written_to_is_left_out() {
        assert_eq!(not_zero("t/v\t24576\nt/v/0\t0\nt/v/1\t512\nodd\n"), ["t/v", "t/v/1"]);
    }
}
