//! What a node's HTTP handlers do with announcements, probes and uploads.
//!
//! A client first *announces* a job to learn where to send it. It then uploads the job, and may *probe* the node to
//! learn how much of the upload has arrived. Each of these requests, with its response, is an *exchange*.

use std::time::Duration;

use image_cloud_client::NodeRequestError;
use image_cloud_client::api::client_core::{ClientInput, ExchangeId, Progress, ResponseHead};
use image_cloud_core::job_scheduler::JobTerms;
use image_cloud_node::jobs::queue_state::AdmissionOutcome;
use image_cloud_protocol::id::NodeId;
use image_cloud_protocol::load::JobWork;
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::upload_progress::{UploadReport, UploadTimeLimits};

use super::hosts::Hosts;
use super::network::{DOWN, Delivery, UP};
use super::node::AdmittedJob;
use super::{Exchange, JobWorld, Request};

/// The nodes' time limit for a connection (the setting `http.connection_s`).
const CONNECTION_LIMIT_MS: u64 = 300_000;

/// How often a duplicate upload checks whether the original request has ended.
const DUPLICATE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How many bytes of an upload the HTTP client and the socket buffer before they are sent.
const BUFFERED_BYTES: u64 = 400_000;

impl JobWorld {
    /// Handles the part of a request that has just arrived at its node.
    pub(super) fn serve(&mut self, id: ExchangeId, delivery: Delivery, hosts: &mut dyn Hosts) {
        let now = self.now;
        let Exchange { process, node, ref request, .. } = self.exchanges[&id];
        match (request, delivery) {
            (Request::Announcement(announcement), Delivery::End) => {
                let responses = hosts.announce(now, node, &announcement.requests, announcement.hints.clone());
                let report = self.nodes[node].queue.report_to(now, process as u64, hosts.is_active(node));
                self.respond_briefly(id, ClientInput::Announced(id, Ok((responses, Some(report)))));
            }
            (Request::Probe(probe), Delivery::End) => {
                let report = self.report_uploads(&probe.uploads);
                self.respond_briefly(id, ClientInput::Probed(probe.url.clone(), Ok(report)));
            }
            (Request::Job(..), Delivery::Head) if !hosts.is_active(node) => {
                let no_detail = "";
                self.reject_job(id, ProblemDetails::new(ProblemCode::NotActive, no_detail));
            }
            (Request::Job(call, attempt), Delivery::Head) => {
                let job = self.calls[call].job;
                let deadline = attempt.time_limit.map(|limit| now + limit);
                self.admit(id, job, JobTerms { client: process as u64, process: process as u64, deadline });
            }
            (Request::Job(call, _), Delivery::Body(bytes)) => self.receive_body(id, self.calls[call].job, bytes),
            (Request::Job(..), Delivery::End) => self.finish_upload(id, hosts),
            _ => {}
        }
    }

    /// Returns how much of each upload has arrived, or `None` if the nodes do not report on uploads.
    fn report_uploads(&self, uploads: &[ExchangeId]) -> Option<UploadReport> {
        let upload_seconds = self.workload.upload_limit?;
        let limits = UploadTimeLimits { upload_ms: (upload_seconds * 1e3) as u64, connection_ms: CONNECTION_LIMIT_MS };
        let received = uploads.iter().map(|id| self.exchanges.get(id)?.received).collect();
        Some(UploadReport { received, limits: Some(limits) })
    }

    /// Asks the node's queue to admit a job whose upload is starting.
    fn admit(&mut self, id: ExchangeId, job: usize, terms: JobTerms) {
        let now = self.now;
        let request = self.encryption_request(job);
        let bytes = request.size_bytes;
        let cost = self.jobs[job].cost;
        let exchange = self.exchanges.get_mut(&id).unwrap();
        let node = &mut self.nodes[exchange.node];
        // A retry replaces an earlier upload of the same request if that upload is stuck.
        node.queue.supersede(now, request.request_id);
        match node.queue.admit(now, request.request_id, (bytes, JobWork::new(request.operation, bytes)), terms) {
            AdmissionOutcome::Admitted(ticket) => {
                node.jobs.insert(ticket, AdmittedJob { exchange: id, cost, admitted_at: now, queued_at: None });
                exchange.ticket = Some(ticket);
                exchange.received = Some(0);
            }
            // The response is cached, so the node reads the body but needs no ticket for its queue.
            AdmissionOutcome::Repeated(()) => exchange.received = Some(0),
            // A real node leaves a duplicate unread until the original request has ended. Model that wait by sending
            // the duplicate again later.
            AdmissionOutcome::InProgress => {
                self.network.send(now + DUPLICATE_POLL_INTERVAL, id, exchange.node, UP, bytes);
            }
            AdmissionOutcome::Rejected(problem) => self.reject_job(id, problem),
        }
    }

    /// Counts the next `bytes` of an upload, if the node is reading that upload.
    fn receive_body(&mut self, id: ExchangeId, job: usize, bytes: u64) {
        let Exchange { process, received: Some(received), .. } = self.exchanges[&id] else { return };
        self.exchanges.get_mut(&id).unwrap().received = Some(received + bytes);
        // The client sees progress only while it still has bytes to write into its buffers.
        let is_buffering = received + BUFFERED_BYTES < self.jobs[job].bytes;
        if is_buffering {
            self.step(process, ClientInput::Progress(id, Progress::Buffered));
        }
    }

    /// Queues a job whose upload is complete.
    fn finish_upload(&mut self, id: ExchangeId, hosts: &dyn Hosts) {
        let Exchange { node, ticket, received, .. } = self.exchanges[&id];
        let is_node_reading = received.is_some();
        if !is_node_reading {
            return;
        }
        let Some(ticket) = ticket else {
            // A repeated request has no ticket, and gets the cached response.
            let queue_and_work = None;
            self.send_result(id, queue_and_work, hosts);
            return;
        };
        let job = self.nodes[node].jobs.get_mut(&ticket).unwrap();
        job.queued_at = Some(self.now);
        self.longest_upload = self.longest_upload.max(self.now.since(job.admitted_at));
        self.nodes[node].queue.enqueue(self.now, ticket);
    }

    pub(super) fn run_workers(&mut self, hosts: &dyn Hosts) {
        for node in 0..self.nodes.len() {
            for (id, result) in self.nodes[node].work(self.now) {
                match result {
                    Ok(queue_and_work) => self.send_result(id, Some(queue_and_work), hosts),
                    Err(problem) => self.reject_job(id, problem),
                }
            }
        }
    }

    /// Sends a job's result, unless the client has closed the exchange. `queue_and_work` holds the job's times in the
    /// queue and on the worker. A cached result has no such times.
    fn send_result(&mut self, id: ExchangeId, queue_and_work: Option<(Duration, Duration)>, hosts: &dyn Hosts) {
        let Some(&Exchange { process, node, request: Request::Job(call, _), .. }) = self.exchanges.get(&id) else {
            return;
        };
        let job = self.calls[&call].job;
        let head = ResponseHead {
            bytes: (self.jobs[job].bytes as f64 * self.workload.response_ratio) as u64,
            node: Some(NodeId(node as u16 + 1)),
            report: Some(self.nodes[node].queue.report_to(self.now, process as u64, hosts.is_active(node))),
            queue_and_work,
        };
        self.respond(id, Some(head), ClientInput::Ended(call, id, Ok(())));
    }

    /// Sends a job's rejection, unless the client has closed the exchange.
    fn reject_job(&mut self, id: ExchangeId, problem: ProblemDetails) {
        let Some(&Exchange { request: Request::Job(call, _), .. }) = self.exchanges.get(&id) else { return };
        let error = NodeRequestError::Refused(Box::new(problem));
        self.respond_briefly(id, ClientInput::Ended(call, id, Err(error)));
    }

    /// Sends a response whose size is negligible.
    fn respond_briefly(&mut self, id: ExchangeId, response: ClientInput) {
        let head = None;
        self.respond(id, head, response);
    }

    /// Ends the handler and sends its response. The client's core gets `response` once all bytes have arrived. Only a
    /// job's result has a `head`, which gives its size.
    fn respond(&mut self, id: ExchangeId, head: Option<ResponseHead>, response: ClientInput) {
        let exchange = self.exchanges.get_mut(&id).unwrap();
        exchange.head = head;
        exchange.response = Some(response);
        exchange.received = None;
        exchange.ticket = None;
        if !exchange.is_half_open {
            self.network.send(self.now, id, exchange.node, DOWN, head.map_or(0, |head| head.bytes));
        }
    }
}
