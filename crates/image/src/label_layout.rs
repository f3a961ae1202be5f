//! What the writer and the reader of a label agree on: its length prefix, and the samples that carry its bits.

/// Size of the length prefix before a label's JSON.
pub(crate) const LENGTH_PREFIX_BYTES: usize = 4;
/// The alpha value of the pixels that carry data.
pub(crate) const OPAQUE: u8 = 255;

/// Gray has one channel and RGB has three. Alpha adds one more, which comes last.
pub(crate) const fn has_alpha(channels: usize) -> bool {
    channels.is_multiple_of(2)
}

/// Returns the number of channels excluding alpha.
pub(crate) const fn color_channels(channels: usize) -> usize {
    if has_alpha(channels) { channels - 1 } else { channels }
}

/// Returns the possible distances between a label's bits, in samples. If other software saves a labeled gray image as
/// RGB, each sample appears three times.
pub(crate) const fn sample_steps(channels: usize) -> [usize; 2] {
    [1, color_channels(channels)]
}
