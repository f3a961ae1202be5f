//! The load: client actors send the planned requests, and worker threads verify the responses.

pub mod client_limits;
pub mod clients;
pub mod generator_limits;
pub mod host_info;
pub mod input_images;
pub(crate) mod load_shape;
pub(crate) mod processor_meter;
pub mod request_plan;
pub mod request_record;
pub(crate) mod request_recorder;
pub mod request_task;
pub mod response_check;
pub mod share_workload;
pub mod verification_workers;
pub mod write_probe;
