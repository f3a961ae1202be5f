//! A bounded history of numbered frames and events, fetched incrementally by the page. A frame is a snapshot of the
//! cluster, ready for display.

use std::collections::{BTreeMap, VecDeque};

use serde::Serialize;

pub(crate) use super::event_text::TimelineEvent;
use super::view_model::DashboardFrame;

const MAX_FRAMES_PER_RESPONSE: usize = 400;

/// Identical messages within this window are treated as one event.
const DEDUP_WINDOW_MS: u64 = 1000;

/// Frames and events in chronological order.
#[derive(Clone, Debug, Default)]
pub struct DashboardHistory {
    /// The sequence number of the latest frame.
    last_number: u64,
    frames: VecDeque<DashboardFrame>,
    events: Vec<TimelineEvent>,
}

/// An incremental update for the page.
#[derive(Debug, Serialize)]
pub(crate) struct DashboardUpdate {
    pub frames: Vec<DashboardFrame>,
    /// Whether more frames are available.
    pub more: bool,
    /// All retained events, in chronological order.
    pub events: Vec<TimelineEvent>,
}

impl DashboardHistory {
    /// Appends a frame, evicting the oldest ones beyond `capacity`.
    pub fn push(&mut self, frame: DashboardFrame, capacity: usize) {
        self.last_number += 1;
        self.frames.push_back(DashboardFrame { number: self.last_number, ..frame });
        while self.frames.len() > capacity {
            self.frames.pop_front();
        }
    }

    /// Adds events and retains the latest `capacity`. Events are sorted because they may arrive late, and deduplicated
    /// because several nodes may report the same one.
    pub(crate) fn add_events(&mut self, events: impl IntoIterator<Item = TimelineEvent>, capacity: usize) {
        self.events.extend(events);
        self.events.sort();
        self.remove_repeated_events();
        let excess = self.events.len().saturating_sub(capacity);
        self.events.drain(..excess);
    }

    /// Removes each event that closely follows another with the same text. The events must be sorted by time.
    fn remove_repeated_events(&mut self) {
        let mut last_seen = BTreeMap::new();
        self.events.retain(|event| {
            let previous_at = last_seen.insert(event.text.clone(), event.at);
            let is_repeat = previous_at.is_some_and(|previous_at| event.at - previous_at <= DEDUP_WINDOW_MS);
            !is_repeat
        });
    }

    pub(crate) fn last(&self) -> Option<&DashboardFrame> {
        self.frames.back()
    }

    /// Returns the frames after `number`, and all events.
    pub(crate) fn after(&self, number: u64) -> DashboardUpdate {
        // A page left open from a previous process may be ahead of this history, so restart it from the beginning.
        let last_received = if number > self.last_number { 0 } else { number };
        // Take one extra frame to find out whether there are more.
        let mut frames: Vec<DashboardFrame> = self
            .frames
            .iter()
            .filter(|frame| frame.number > last_received)
            .take(MAX_FRAMES_PER_RESPONSE + 1)
            .cloned()
            .collect();
        let has_more = frames.len() > MAX_FRAMES_PER_RESPONSE;
        frames.truncate(MAX_FRAMES_PER_RESPONSE);
        DashboardUpdate { frames, more: has_more, events: self.events.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_paginated_and_bounded() {
        let mut history = DashboardHistory::default();
        for _ in 0..500 {
            history.push(DashboardFrame::default(), 450);
        }
        let numbers = |after| {
            let DashboardUpdate { frames, more: has_more, .. } = history.after(after);
            (frames.first().map(|frame| frame.number), frames.last().map(|frame| frame.number), has_more)
        };
        assert_eq!(history.last().unwrap().number, 500);
        assert_eq!(numbers(0), (Some(51), Some(450), true));
        assert_eq!(numbers(450), (Some(451), Some(500), false));
        assert_eq!(numbers(500), (None, None, false));
        assert_eq!(numbers(9999), (Some(51), Some(450), true), "a cursor from another run should be reset");
    }

    #[test]
    fn events_are_sorted_and_deduplicated() {
        let mut history = DashboardHistory::default();
        let event = |at, text: &str| TimelineEvent { at, text: text.to_owned() };
        history.add_events([event(5, "b"), event(1, "a")], 3);
        history.add_events([event(3, "c"), event(7, "b"), event(9, "d")], 3);
        assert_eq!(history.after(0).events, [event(3, "c"), event(5, "b"), event(9, "d")]);
    }
}
