//! What runs services apart from the volume controller: stateless services, images, secret files
//! and the guard's deadlines.

pub(crate) mod deadlines;
pub(crate) mod images;
pub(crate) mod secrets;
pub(crate) mod stateless;
