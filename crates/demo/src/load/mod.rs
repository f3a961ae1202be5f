//! The load: client actors send the planned requests, and worker threads verify the responses.

pub(crate) mod client_limits;
pub(crate) mod clients;
pub(crate) mod generator_limits;
pub(crate) mod host_info;
pub mod input_images;
pub(crate) mod load_shape;
pub(crate) mod processor_meter;
pub mod request_plan;
pub(crate) mod request_record;
pub(crate) mod request_recorder;
pub(crate) mod request_task;
pub(crate) mod response_check;
pub(crate) mod share_workload;
pub(crate) mod verification_workers;
pub(crate) mod write_probe;
