//! Sockets and routes.
