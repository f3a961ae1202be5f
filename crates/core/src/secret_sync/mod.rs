//! The rules by which all members come to accept the same admin token, and to reject the same retired keys.
//!
//! An operator changes the files in one secrets directory, with a command or by hand. A node that uses the directory
//! *observes* the change, and numbers it above everything that it knows. Nodes then *merge* what their peers know, and
//! the higher number wins. No rule reads a clock or needs a quorum, and nothing enters the ledger.

pub mod retirements;
pub mod token;

#[cfg(test)]
mod tests;
