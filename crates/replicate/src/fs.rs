//! File system operations that the backends share. Nothing here knows a backend.

pub(crate) mod beneath;
pub(crate) mod path;

cfg_if::cfg_if! {
    if #[cfg(target_os = "linux")] {
        pub(crate) mod copy;
        pub(crate) mod failpoint;
        pub(crate) mod flags;
        pub(crate) mod lock;
        pub(crate) mod mirror;
        pub(crate) mod page_cache;
        pub(crate) mod reflink;
        pub(crate) mod remains;
        pub(crate) mod reserve;
        pub(crate) mod scan;
        pub(crate) mod sparse;
        pub(crate) mod writeback;
        pub(crate) mod writers;
    }
}
pub(crate) mod xattr;
