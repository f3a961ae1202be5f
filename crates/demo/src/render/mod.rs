//! Renders a report as text, HTML, SVG, JSON and histogram files.

pub(crate) mod chart;
pub(crate) mod distribution;
mod elections;
pub(crate) mod files;
pub(crate) mod hdr_histogram;
pub(crate) mod headline;
pub mod html;
pub mod json;
pub(crate) mod page;
pub(crate) mod run_conditions;
pub(crate) mod sections;
pub mod summary;
pub(crate) mod svg;
pub(crate) mod table;
pub(crate) mod text;
mod utilization;

#[cfg(test)]
mod tests;
