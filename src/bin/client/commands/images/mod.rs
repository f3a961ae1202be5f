//! Commands that encrypt, decrypt, label and inspect images.

pub mod decrypt;
pub mod encrypt;
pub mod inspect;
pub mod label;
pub mod label_capacity;
pub mod read_label;
pub mod send;
