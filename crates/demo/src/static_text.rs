//! Deserializes the `&'static str` fields of released types. Their type is spelled `core::primitive::str`, which keeps
//! serde from trying to borrow them from the input.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use serde::{Deserialize, Deserializer};

/// Each distinct text is allocated once and never freed. The fields hold a few fixed words, such as `linux`.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<&'static str, D::Error> {
    static TEXTS: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());
    let (text, mut texts) = (String::deserialize(deserializer)?, TEXTS.lock());
    let text = texts.get(text.as_str()).copied().unwrap_or_else(|| text.leak());
    texts.insert(text);
    Ok(text)
}
