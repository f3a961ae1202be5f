//! What a page gets: numbered frames, and events.

use std::collections::{BTreeMap, VecDeque};

use serde::Serialize;

use super::frame::Frame;

/// The most frames in one answer.
const AT_ONCE: usize = 400;

/// Two equal sentences within this time are about the same event.
const SAME_MS: u64 = 1000;

/// Something that happened, as a sentence.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Sentence {
    /// The time, in milliseconds since 1970.
    pub at: u64,
    pub text: String,
}

/// Frames and events, both in order of time.
#[derive(Clone, Debug, Default)]
pub struct Recent {
    /// The number of the last frame.
    last: u64,
    frames: VecDeque<Frame>,
    events: Vec<Sentence>,
}

/// What a page gets that has seen all earlier frames.
#[derive(Debug, Serialize)]
pub struct News {
    pub frames: Vec<Frame>,
    /// Whether there are more frames than fit into this answer.
    pub more: bool,
    /// All events that are kept, in order of time.
    pub events: Vec<Sentence>,
}

impl Recent {
    /// Adds a frame. Drops the oldest ones when there are more than `most`.
    pub fn push(&mut self, frame: Frame, most: usize) {
        self.last += 1;
        self.frames.push_back(Frame { number: self.last, ..frame });
        while self.frames.len() > most {
            self.frames.pop_front();
        }
    }

    /// Adds events, and keeps the last `most`. They are sorted, because a node may report an event late. Duplicates are dropped, because
    /// several nodes may report the same event.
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

    /// What is new for a page that has seen the frames up to `number`.
    pub fn after(&self, number: u64) -> News {
        // A page that is still open from an earlier run of the program has seen higher numbers than there are: it gets everything.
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
