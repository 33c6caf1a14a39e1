//! Who may use the API over HTTPS, and the record of what was done. [`flocker_access`] decides.
//!
//! | module | responsibility |
//! |---|---|
//! | `listener` | opens the port, and authenticates tokens |
//! | `tokens` | creates, lists and revokes them |
//! | `scoped` | the operations as a token with projects has them |
//! | `streams` | checks and records sessions and transfers |
//! | `images` | which images such a token may deploy |
//! | `audit` | records the calls, and keeps the log saved and copied |

pub(crate) mod audit;
mod images;
pub(crate) mod listener;
mod scoped;
pub(crate) mod streams;
pub(crate) mod tokens;
