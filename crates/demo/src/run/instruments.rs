//! What the load generator measures during the load, besides the requests: CPU and memory usage, whether the cluster
//! accepts writes, and whether the generator hit one of its own limits.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use image_cloud_base::platform::net;
use image_cloud_base::time::now;
use image_cloud_protocol::address::HostAndPort;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::time::MonotonicTime;

use super::setup::PreparedLoadTest;
use crate::cluster::node_stats::{NodeReportRow, ResourceUsage};
use crate::load::client_limits::SharedClientLimits;
use crate::load::generator_limits::{GeneratorLimitHit, GeneratorMonitor};
use crate::load::host_info::ProcessUsageMeter;
use crate::load::processor_meter::{ProcessorMeter, ProcessorUsage};
use crate::load::request_task::LoadTestCounters;
use crate::load::verification_workers::worker_count;
use crate::load::write_probe::{WriteProbe, WriteProbeGroup};

/// Verification counts as a limit if the clients spend this fraction of their time waiting for it.
const MIN_WAITING_FRACTION: f64 = 0.01;

pub(crate) struct Measurements {
    pub demo_process: ResourceUsage,
    pub processors: ProcessorUsage,
    pub writes: Vec<WriteProbeGroup>,
    pub generator_limits: Vec<GeneratorLimitHit>,
    /// The start and end of each period in which the load generator was paused, in Unix milliseconds.
    pub pauses_ms: Vec<(u64, u64)>,
    /// How long the clients waited for verification.
    pub clients_waited: Duration,
}

pub(super) struct Instruments {
    start: MonotonicTime,
    monitor: GeneratorMonitor,
    process_meter: ProcessUsageMeter,
    processor_meter: ProcessorMeter,
    write_probe: Option<WriteProbe>,
}

impl Instruments {
    /// Starts measuring. The caller starts `monitor` earlier, so that it also covers the warm-up.
    pub fn start(
        prepared: &PreparedLoadTest,
        start: MonotonicTime,
        monitor: GeneratorMonitor,
    ) -> std::io::Result<Self> {
        let observer = prepared.observer.clone();
        observer.start_measuring();
        // The probe writes keys, so it runs only on nodes that the demo started itself, never on a user's cluster.
        let write_probe =
            if prepared.own.is_some() { Some(WriteProbe::start(prepared.cluster.clone(), start)) } else { None };
        let processor_meter = ProcessorMeter::start(move || observer.now_ms())?;
        Ok(Instruments { start, monitor, process_meter: ProcessUsageMeter::start(), processor_meter, write_probe })
    }

    pub fn finish(
        self,
        prepared: &PreparedLoadTest,
        client_limits: &SharedClientLimits,
        counters: &LoadTestCounters,
    ) -> Measurements {
        let PreparedLoadTest { observer, host, max_in_flight, .. } = prepared;
        let (mut generator_limits, pauses) = self.monitor.finish();
        let delayed = client_limits.delayed_requests();
        if delayed > 0 {
            generator_limits.push(GeneratorLimitHit::in_flight(*max_in_flight, delayed));
        }

        // The waiting time is a sum over all concurrent requests, so divide it by their number.
        let clients_waited = Duration::from_micros(counters.waited_for_checks_micros.load(Ordering::Relaxed));
        let elapsed = now().since(self.start);
        let waiting_fraction = clients_waited.div_duration_f64(elapsed) / f64::from(*max_in_flight);
        if waiting_fraction >= MIN_WAITING_FRACTION {
            generator_limits.push(GeneratorLimitHit::verification(worker_count(host.cores), waiting_fraction));
        }

        Measurements {
            demo_process: self.process_meter.usage(),
            processors: ProcessorUsage {
                local_nodes: local_nodes(&observer.observations().nodes),
                ..self.processor_meter.finish()
            },
            writes: self.write_probe.map(WriteProbe::finish_grouped).unwrap_or_default(),
            pauses_ms: pauses
                .iter()
                .map(|(from, until)| (observer.run_time_ms(*from), observer.run_time_ms(*until)))
                .collect(),
            generator_limits,
            clients_waited,
        }
    }
}

fn local_nodes(rows: &[NodeReportRow]) -> BTreeSet<NodeId> {
    rows.iter().filter(|row| is_on_this_computer(&row.address)).map(|row| row.node).collect()
}

fn is_on_this_computer(url: &str) -> bool {
    let Ok(address) = url.trim_start_matches("https://").parse::<HostAndPort>() else { return false };
    address.is_loopback() || address.to_socket_addr().is_some_and(|socket| net::is_local(socket.ip()))
}
