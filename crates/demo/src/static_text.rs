//! Deserializes `&'static str` fields by interning their text.
//!
//! Serde tries to borrow a field of type `&str` from the input. To prevent that, these fields spell their type
//! `&'static core::primitive::str`.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use serde::{Deserialize, Deserializer};

/// Each distinct text is allocated once and never freed. The fields hold a few fixed words, such as `linux`.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<&'static str, D::Error> {
    static TEXTS: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());
    let text = String::deserialize(deserializer)?;
    let mut texts = TEXTS.lock();
    if let Some(&interned) = texts.get(text.as_str()) {
        return Ok(interned);
    }
    let interned: &'static str = text.leak();
    texts.insert(interned);
    Ok(interned)
}
