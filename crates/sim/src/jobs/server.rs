//! What a node's HTTP handlers do with announcements, probes and uploads.

use std::time::Duration;

use image_cloud_base::id::NodeId;
use image_cloud_base::protocol::load::JobWork;
use image_cloud_base::protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_base::protocol::upload_progress::{UploadReport, UploadTimeLimits};
use image_cloud_client::NodeRequestError;
use image_cloud_client::api::client_core::{ClientInput, ExchangeId, Progress, ResponseHead};
use image_cloud_core::job_scheduler::JobTerms;
use image_cloud_node::jobs::queue_state::AdmissionOutcome;

use super::hosts::Hosts;
use super::network::{DOWN, Delivery, UP};
use super::node::AdmittedJob;
use super::{Exchange, JobWorld, Request};

/// What the HTTP client and the socket accept of an upload ahead of the network.
const BUFFERED_BYTES: u64 = 400_000;

impl JobWorld {
    pub(super) fn serve(&mut self, id: ExchangeId, delivery: Delivery, hosts: &mut dyn Hosts) {
        let (now, &Exchange { process, node, ref request, received, ticket, .. }) = (self.now, &self.exchanges[&id]);
        match (request, delivery, received) {
            (Request::Announcement(announcement), Delivery::End, _) => {
                let responses = hosts.announce(now, node, &announcement.requests, announcement.hints.clone());
                let report = self.nodes[node].queue.report_to(now, process as u64, hosts.is_active(node));
                self.respond(id, None, ClientInput::Announced(id, Ok((responses, Some(report)))));
            }
            (Request::Probe(probe), Delivery::End, _) => {
                let received = probe.uploads.iter().map(|id| self.exchanges.get(id)?.received).collect();
                let limits =
                    |limit: f64| Some(UploadTimeLimits { upload_ms: (limit * 1e3) as u64, connection_ms: 300_000 });
                let report = self.workload.upload_limit.map(|limit| UploadReport { received, limits: limits(limit) });
                self.respond(id, None, ClientInput::Probed(probe.url.clone(), Ok(report)));
            }
            (Request::Job(..), Delivery::Head, _) if !hosts.is_active(node) => {
                self.end_job(id, Err(ProblemDetails::new(ProblemCode::NotActive, "")), hosts);
            }
            (Request::Job(call, attempt), Delivery::Head, _) => {
                let (job, deadline) = (self.calls[call].0, attempt.time_limit.map(|limit| now + limit));
                self.admit(id, job, JobTerms { client: process as u64, process: process as u64, deadline }, hosts);
            }
            (Request::Job(call, _), Delivery::Body(bytes), Some(received)) => {
                let is_buffering = received + BUFFERED_BYTES < self.jobs[self.calls[call].0].bytes;
                self.exchanges.get_mut(&id).unwrap().received = Some(received + bytes);
                if is_buffering {
                    self.step(process, ClientInput::Progress(id, Progress::Buffered));
                }
            }
            (Request::Job(..), Delivery::End, Some(_)) => {
                let Some(ticket) = ticket else { return self.end_job(id, Ok(None), hosts) };
                let job = self.nodes[node].jobs.get_mut(&ticket).unwrap();
                (job.queued_at, self.longest_upload) = (Some(now), self.longest_upload.max(now.since(job.admitted_at)));
                self.nodes[node].queue.enqueue(now, ticket);
            }
            _ => {}
        }
    }

    fn admit(&mut self, id: ExchangeId, job: usize, terms: JobTerms, hosts: &dyn Hosts) {
        let (now, request, cost) = (self.now, self.request(job), self.jobs[job].cost);
        let (exchange, bytes) = (self.exchanges.get_mut(&id).unwrap(), request.size_bytes);
        let node = &mut self.nodes[exchange.node];
        node.queue.supersede(now, request.request_id);
        match node.queue.admit(now, request.request_id, (bytes, JobWork::new(request.operation, bytes)), terms) {
            AdmissionOutcome::Admitted(ticket) => {
                node.jobs.insert(ticket, AdmittedJob { exchange: id, cost, admitted_at: now, queued_at: None });
                (exchange.ticket, exchange.received) = (Some(ticket), Some(0));
            }
            AdmissionOutcome::Repeated(()) => exchange.received = Some(0),
            // The body is not read until the other request has ended.
            AdmissionOutcome::InProgress => {
                self.network.send(now + Duration::from_millis(50), id, exchange.node, UP, bytes);
            }
            AdmissionOutcome::Rejected(problem) => self.end_job(id, Err(problem), hosts),
        }
    }

    pub(super) fn run_workers(&mut self, hosts: &dyn Hosts) {
        for node in 0..self.nodes.len() {
            for (id, result) in self.nodes[node].work(self.now) {
                self.end_job(id, result.map(Some), hosts);
            }
        }
    }

    fn end_job(
        &mut self,
        id: ExchangeId,
        result: Result<Option<(Duration, Duration)>, ProblemDetails>,
        hosts: &dyn Hosts,
    ) {
        let Some(&Exchange { process, node, request: Request::Job(call, _), .. }) = self.exchanges.get(&id) else {
            return;
        };
        let head = result.as_ref().ok().map(|queue_and_work| ResponseHead {
            bytes: (self.jobs[self.calls[&call].0].bytes as f64 * self.workload.response_ratio) as u64,
            node: Some(NodeId(node as u16 + 1)),
            report: Some(self.nodes[node].queue.report_to(self.now, process as u64, hosts.is_active(node))),
            queue_and_work: *queue_and_work,
        });
        let result = result.map(drop).map_err(|problem| NodeRequestError::Refused(Box::new(problem)));
        self.respond(id, head, ClientInput::Ended(call, id, result));
    }

    fn respond(&mut self, id: ExchangeId, head: Option<ResponseHead>, response: ClientInput) {
        let exchange = self.exchanges.get_mut(&id).unwrap();
        (exchange.head, exchange.response, exchange.received, exchange.ticket) = (head, Some(response), None, None);
        if !exchange.is_half_open {
            self.network.send(self.now, id, exchange.node, DOWN, head.map_or(0, |head| head.bytes));
        }
    }
}
