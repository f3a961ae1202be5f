//! A node's load, which decides elections, and the estimate of when a job will finish on a node, which decides its
//! placement. The coordinator and the clients share both.

pub mod completion_time;
pub mod load_formula;
