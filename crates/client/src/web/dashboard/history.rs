//! A bounded history of numbered frames and events, fetched incrementally by the page.

use std::collections::{BTreeMap, VecDeque};

use serde::Serialize;

use super::frame::Frame;

const AT_ONCE: usize = 400;

/// Identical messages within this window are treated as one event.
const SAME_MS: u64 = 1000;

/// A timestamped event description.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Sentence {
    /// Unix time in milliseconds.
    pub at: u64,
    pub text: String,
}

/// Frames and events in chronological order.
#[derive(Clone, Debug, Default)]
pub struct Recent {
    /// The sequence number of the latest frame.
    last: u64,
    frames: VecDeque<Frame>,
    events: Vec<Sentence>,
}

/// An incremental update for the page.
#[derive(Debug, Serialize)]
pub struct News {
    pub frames: Vec<Frame>,
    /// Whether more frames are available.
    pub more: bool,
    /// All retained events, in chronological order.
    pub events: Vec<Sentence>,
}

impl Recent {
    /// Appends a frame, evicting the oldest ones beyond `most`.
    pub fn push(&mut self, frame: Frame, most: usize) {
        self.last += 1;
        self.frames.push_back(Frame { number: self.last, ..frame });
        while self.frames.len() > most {
            self.frames.pop_front();
        }
    }

    /// Adds events and retains the latest `most`. Events are sorted because they may arrive late, and deduplicated
    /// because several nodes may report the same one.
    pub fn tell(&mut self, events: impl IntoIterator<Item = Sentence>, most: usize) {
        self.events.extend(events);
        self.events.sort();
        let mut told = BTreeMap::new();
        self.events.retain(|event| {
            let before = told.insert(event.text.clone(), event.at);
            before.is_none_or(|before| event.at - before > SAME_MS)
        });
        self.events.drain(..self.events.len().saturating_sub(most));
    }

    pub fn last(&self) -> Option<&Frame> {
        self.frames.back()
    }

    /// Returns the frames after `number`, and all events.
    pub fn after(&self, number: u64) -> News {
        // A page left open from a previous process may be ahead of this history, so restart it from the beginning.
        let number = if number > self.last { 0 } else { number };
        let mut frames: Vec<Frame> =
            self.frames.iter().filter(|frame| frame.number > number).take(AT_ONCE + 1).cloned().collect();
        let more = frames.len() > AT_ONCE;
        frames.truncate(AT_ONCE);
        News { frames, more, events: self.events.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_gets_each_frame_once_and_no_more_than_are_kept() {
        let mut recent = Recent::default();
        for _ in 0..500 {
            recent.push(Frame::default(), 450);
        }
        let numbers = |after| {
            let News { frames, more, .. } = recent.after(after);
            (frames.first().map(|frame| frame.number), frames.last().map(|frame| frame.number), more)
        };
        assert_eq!(numbers(0), (Some(51), Some(450), true));
        assert_eq!(numbers(450), (Some(451), Some(500), false));
        assert_eq!(numbers(500), (None, None, false));
        assert_eq!(numbers(9999), (Some(51), Some(450), true), "the page has seen frames of another run");
    }

    #[test]
    fn late_events_are_sorted_in_and_duplicates_are_dropped() {
        let mut recent = Recent::default();
        let told = |at, text: &str| Sentence { at, text: text.to_owned() };
        recent.tell([told(5, "b"), told(1, "a")], 3);
        recent.tell([told(3, "c"), told(7, "b"), told(9, "d")], 3);
        assert_eq!(recent.after(0).events, [told(3, "c"), told(5, "b"), told(9, "d")]);
    }
}
