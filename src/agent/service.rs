//! What runs services apart from the volume controller: stateless services, images, secret files
//! and the guard's deadlines.

pub(crate) mod secrets;
