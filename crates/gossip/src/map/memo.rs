//! Values that are derived from one state of the map, and kept as long as it is.

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::fmt;
use std::hash::Hash;
use std::sync::Mutex;

use flocker_base::sync::locked;

/// A table for each pair of types of key and value. A clone is empty, because a view is cloned to be changed.
#[derive(Default)]
pub(super) struct Memo(Mutex<HashMap<TypeId, Box<dyn Any + Send>>>);

impl Memo {
    /// No lock is held while `derive` runs, so it may use this memo too.
    pub(super) fn get_or_derive<K, V>(&self, key: K, derive: impl FnOnce() -> V) -> V
    where
        K: Eq + Hash + Send + 'static,
        V: Clone + Send + 'static,
    {
        if let Some(known) = self.with_table(|table: &mut HashMap<K, V>| table.get(&key).cloned()) {
            return known;
        }
        let value = derive();
        self.with_table(|table: &mut HashMap<K, V>| table.insert(key, value.clone()));
        value
    }

    fn with_table<T: Any + Default + Send, R>(&self, access: impl FnOnce(&mut T) -> R) -> R {
        let mut tables = locked(&self.0);
        let table = tables.entry(TypeId::of::<T>()).or_insert_with(|| Box::new(T::default()));
        access(table.downcast_mut().expect("a table is stored under its own type"))
    }
}

impl Clone for Memo {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl fmt::Debug for Memo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Memo").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_derived_once_for_each_key_and_type() {
        let memo = Memo::default();
        assert_eq!(memo.get_or_derive("a", || 1_u8), 1);
        assert_eq!(memo.get_or_derive("a", || 2_u8), 1);
        assert_eq!(memo.get_or_derive("b", || 3_u8), 3);
        assert_eq!(memo.get_or_derive("a", || 4_u16), 4);
    }

    #[test]
    fn a_value_may_be_derived_from_another() {
        let memo = Memo::default();
        assert_eq!(memo.get_or_derive("outer", || memo.get_or_derive("inner", || 1) + 1), 2);
    }

    #[test]
    fn a_clone_knows_nothing() {
        let memo = Memo::default();
        memo.get_or_derive("a", || 1);
        let next = memo.clone();
        assert_eq!(next.get_or_derive("a", || 2), 2);
        assert_eq!(memo.get_or_derive("a", || 3), 1);
    }
}
