//! The library `libzfs`, through the crate of that name, for questions that change nothing.
//!
//! The machine's own library is looked for when the program runs: the same program runs where there
//! is none. One thread asks all questions, and a pool that hangs holds that thread alone: whoever
//! waits for too long goes to the programs instead.

use std::ffi::{CString, c_char, c_int, c_void};
use std::fs::File;
use std::sync::OnceLock;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use libzfs::{Libzfs, Zfs};

use super::inventory::Numbers;
use super::state::PoolState;

/// The library's names on the releases of OpenZFS, the newest first.
const NAMES: [&str; 5] =
    ["libzfs.so.7", "libzfs.so.6", "libzfs.so.5", "libzfs.so.4", "libzfs.so.2"];
/// Longest time to wait for an answer.
const WITHIN: Duration = Duration::from_secs(2);
/// The same for one about all volumes, of which there may be thousands.
const BATCH_TIMEOUT: Duration = Duration::from_secs(10);
/// Most questions that wait.
const WAITING: usize = 16;
/// The pool's properties `capacity` and `health`, by the library's numbers.
const CAPACITY: u32 = 2;
const HEALTH: u32 = 4;
/// `ZFS_TYPE_FILESYSTEM | ZFS_TYPE_SNAPSHOT`.
const KINDS: c_int = 1 | 2;

/// What the library calls with each dataset of a listing, which is the callee's to close. Any answer but 0 ends the listing.
type Visit = unsafe extern "C" fn(dataset: *mut c_void, walk: *mut c_void) -> c_int;

/// Declares functions of the library: where each of them was found, and one of the same name that
/// leads there, for the crate to be linked to.
macro_rules! functions {
    ($($name:ident($($argument:ident: $kind:ty),*) -> $answer:ty;)*) => {
        #[derive(Debug)]
        struct Functions {
            $($name: unsafe extern "C" fn($($kind),*) -> $answer,)*
            _library: libloading::Library,
        }

        impl Functions {
            #[expect(unsafe_code, reason = "a library's functions are what its header says")]
            fn find(library: libloading::Library) -> Result<Self, libloading::Error> {
                // SAFETY: these are the declarations of libzfs.h, the same since its release 0.7.
                unsafe {
                    $(let $name = *library.get(stringify!($name).as_bytes())?;)*
                    Ok(Self { $($name,)* _library: library })
                }
            }
        }

        $(
            #[expect(unsafe_code, reason = "the crate calls the library by these names")]
            #[unsafe(no_mangle)]
            unsafe extern "C" fn $name($($argument: $kind),*) -> $answer {
                // SAFETY: the caller answers for its arguments; nothing at all is a good answer of
                // each of these types.
                match FUNCTIONS.get() {
                    Some(found) => unsafe { (found.$name)($($argument),*) },
                    None => unsafe { std::mem::zeroed() },
                }
            }
        )*
    };
}

functions! {
    libzfs_init() -> *mut c_void;
    libzfs_fini(library: *mut c_void) -> ();
    zpool_open_canfail(library: *mut c_void, name: *const c_char) -> *mut c_void;
    zpool_close(pool: *mut c_void) -> ();
    zpool_get_prop_int(pool: *mut c_void, property: c_int, source: *mut c_void) -> u64;
    zfs_path_to_zhandle(library: *mut c_void, name: *const c_char, kinds: c_int) -> *mut c_void;
    zfs_open(library: *mut c_void, name: *const c_char, kinds: c_int) -> *mut c_void;
    zfs_iter_filesystems(dataset: *mut c_void, visit: Visit, walk: *mut c_void) -> c_int;
    zfs_get_name(dataset: *mut c_void) -> *const c_char;
    zfs_name_to_prop(name: *const c_char) -> c_int;
    zfs_prop_get_int(dataset: *mut c_void, property: c_int) -> u64;
    zfs_close(dataset: *mut c_void) -> ();
}

static FUNCTIONS: OnceLock<Functions> = OnceLock::new();

enum Question {
    Pool(String, SyncSender<Option<PoolState>>),
    Dataset(String, SyncSender<bool>),
    Numbers(String, u8, &'static str, SyncSender<Option<Numbers>>),
}

/// The library, opened.
#[derive(Debug)]
pub(crate) struct Library {
    questions: SyncSender<Question>,
}

impl Library {
    /// Opens the machine's library. `None` if it has none, or no ZFS in its kernel.
    pub(crate) fn open() -> Option<Self> {
        File::options().read(true).write(true).open("/dev/zfs").ok()?;
        if FUNCTIONS.get().is_none() {
            let _found_meanwhile = FUNCTIONS.set(find()?);
        }
        let (questions, asked) = sync_channel(WAITING);
        let thread = std::thread::Builder::new().name("libzfs".to_owned());
        thread.spawn(move || answer(&asked)).ok()?;
        Some(Self { questions })
    }

    /// How a pool is; `None` if it can't be told.
    pub(crate) fn pool(&self, name: &str) -> Option<PoolState> {
        let (answer, answered) = sync_channel(1);
        self.questions.try_send(Question::Pool(name.to_owned(), answer)).ok()?;
        answered.recv_timeout(WITHIN).ok()?
    }

    /// Whether a dataset is there; `false` if it can't be told.
    pub(crate) fn has(&self, dataset: &str) -> bool {
        let (answer, answered) = sync_channel(1);
        let asked = self.questions.try_send(Question::Dataset(dataset.to_owned(), answer));
        asked.is_ok() && answered.recv_timeout(WITHIN).unwrap_or(false)
    }

    /// A property that is a number, of a dataset or snapshot and of the datasets to so many levels below it; `None` if it
    /// can't be told of all.
    pub(crate) fn numbers(&self, name: &str, depth: u8, property: &'static str) -> Option<Numbers> {
        let (answer, answered) = sync_channel(1);
        self.questions
            .try_send(Question::Numbers(name.to_owned(), depth, property, answer))
            .ok()?;
        answered.recv_timeout(if depth == 0 { WITHIN } else { BATCH_TIMEOUT }).ok()?
    }
}

#[expect(unsafe_code, reason = "a library may do anything when it is opened")]
fn find() -> Option<Functions> {
    // SAFETY: it is the library that the machine's own ZFS programs open.
    let open = |name: &&str| unsafe { libloading::Library::new(*name) }.ok();
    let found = Functions::find(NAMES.iter().find_map(open)?);
    let found = found.inspect_err(|error| tracing::info!(%error, "libzfs is not used")).ok()?;
    // SAFETY: these two take no more than each other's answer. The crate would use a null one.
    let works = unsafe {
        let library = (found.libzfs_init)();
        if !library.is_null() {
            (found.libzfs_fini)(library);
        }
        !library.is_null()
    };
    works.then_some(found)
}

/// Answers until nobody is left to ask.
fn answer(asked: &Receiver<Question>) {
    let (mut library, walker) = (Libzfs::new(), Walker::new());
    for question in asked {
        // Who does not wait any longer needs no answer.
        let _late = match question {
            Question::Pool(name, answer) => answer.send(state(&mut library, &name)).is_ok(),
            Question::Dataset(name, answer) => {
                answer.send(library.dataset_by_name(&name).is_some()).is_ok()
            }
            Question::Numbers(name, depth, property, answer) => {
                answer.send(walker.numbers(&name, depth, property)).is_ok()
            }
        };
    }
}

fn state(library: &mut Libzfs, name: &str) -> Option<PoolState> {
    // The property stays ONLINE while a pool is suspended. `zpool` reads this file for that.
    let kstat = std::fs::read_to_string(format!("/proc/spl/kstat/zfs/{name}/state"));
    if kstat.is_ok_and(|state| state.trim() == "SUSPENDED") {
        return None;
    }
    let pool = library.pool_by_name(name)?;
    let health = match pool.prop_int(HEALTH) {
        7 => "ONLINE",
        6 => "DEGRADED",
        5 => "FAULTED",
        4 => "UNAVAIL",
        3 => "REMOVED",
        2 => "OFFLINE",
        _ => return None,
    };
    let taken_per_cent = pool.prop_int(CAPACITY);
    Some(PoolState { health: health.to_owned(), taken_per_cent })
}

/// Goes through datasets with a handle of the library that is its own: the crate lists only those at the top of a pool,
/// and has no safe way to a property.
struct Walker(*mut c_void);

/// One way through them.
struct Walk {
    property: c_int,
    /// Levels that are left below the present one.
    depth: u8,
    found: Numbers,
}

#[expect(unsafe_code, reason = "the crate has no such calls")]
impl Walker {
    fn new() -> Self {
        // SAFETY: it takes nothing. A null answer is never used.
        Self(unsafe { libzfs_init() })
    }

    fn numbers(&self, name: &str, depth: u8, property: &str) -> Option<Numbers> {
        let (name, property) = (CString::new(name).ok()?, CString::new(property).ok()?);
        // Their numbers differ between releases, their names don't.
        // SAFETY: the text ends with a zero, and outlives the call.
        let property = unsafe { zfs_name_to_prop(property.as_ptr()) };
        if self.0.is_null() || property < 0 {
            return None;
        }
        let mut walk = Walk { property, depth, found: Vec::new() };
        // SAFETY: the handle is open and this thread's alone; `visit` gets what it asks for.
        let is_whole = unsafe {
            let dataset = zfs_open(self.0, name.as_ptr(), KINDS);
            !dataset.is_null() && visit(dataset, (&raw mut walk).cast()) == 0
        };
        is_whole.then_some(walk.found)
    }
}

impl Drop for Walker {
    #[expect(unsafe_code, reason = "the crate has no such calls")]
    fn drop(&mut self) {
        if !self.0.is_null() {
            // SAFETY: every dataset that was opened with it is closed.
            unsafe { libzfs_fini(self.0) }
        }
    }
}

/// Notes a dataset and those below it, and closes it.
///
/// # Safety
/// `dataset` is open and nobody else's; `walk` leads to a [`Walk`] that nobody else uses meanwhile.
#[expect(unsafe_code, reason = "the library calls it")]
unsafe extern "C" fn visit(dataset: *mut c_void, walk: *mut c_void) -> c_int {
    let (owned, state) = (Zfs::new(dataset.cast()), walk.cast::<Walk>());
    let name = owned.name().to_string_lossy().into_owned();
    // SAFETY: as the caller promises; no reference to the walk lives while the library calls this again.
    unsafe {
        let number = zfs_prop_get_int(dataset, (*state).property);
        (*state).found.push((name, number));
        let Some(below) = (*state).depth.checked_sub(1) else { return 0 };
        (*state).depth = below;
        let failed = zfs_iter_filesystems(dataset, visit, walk);
        (*state).depth = below + 1;
        failed
    }
}
