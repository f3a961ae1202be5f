//! The module paths of earlier releases, as re-exports. `tests/model/released_paths.rs` imports all of them.
//!
//! Add to this file only to preserve a released path. Items are listed by name, so that nothing becomes public by
//! accident.

pub mod client {
    pub use image_cloud_client::{
        ClientCredentials, ClientError, ClientSettings, Cluster, ImageOwnershipTerms as Ownership, Job,
        JobAttempt as Attempt, JobError as RequestFailed, JobOutput as Answer, JobPlacementSource as PlacedBy,
        JobSpec as Work, KvLookupResult as LookedUp, KvWatchStream as Watch, MEMBERSHIP_CHANGE_TIMEOUT as CHANGE_SLACK,
        NetworkLinkFaults as LinkFaults, NodeAddress, NodeRequestError as AttemptError, NodeStatusResult as NodeReport,
        ReadConsistency as Consistency, SealedImageFile as SealedFile, SimulatedFailureTarget as FailTarget,
        UserRequestSigner as Signer, VersionedValue as Value, confirmed_coordinator,
    };
    pub use people::{audit, keys};

    pub mod calls {
        pub use image_cloud_client::api::{
            BackupDownload as Download, ClientCredentials, ClientError, ClientSettings, Cluster,
            KvLookupResult as LookedUp, KvWatchStream as Watch, MEMBERSHIP_CHANGE_TIMEOUT as CHANGE_SLACK,
            NetworkLinkFaults as LinkFaults, NodeAddress, NodeRequestError as AttemptError,
            NodeRestartOutcome as Restarted, NodeStatusResult as NodeReport, ReadConsistency as Consistency,
            RemainingVoters as VotersLeft, RunningNode as Living, SimulatedFailureTarget as FailTarget,
            UserRequestSigner as Signer, VersionedValue as Value, confirmed_coordinator, find_scheme,
            is_reachable as is_reached, new_request_id as fresh_id,
        };
        pub use image_cloud_client::deprecated::is_node_at as node_runs_at;
    }

    pub mod jobs {
        pub use image_cloud_client::jobs::{
            ImageOwnershipTerms as Ownership, Job, JobAttempt as Attempt, JobError as RequestFailed,
            JobOutput as Answer, JobPlacementSource as PlacedBy, JobSpec as Work,
        };
    }

    pub mod observe {
        pub use image_cloud_client::observe::{
            ClusterObserver as Observer, ClusterOverview as Overview, ClusterPollResult as Look,
            ClusterUpgradeStatus as Upgrade, EntryReplicationStatus as Held, NodeOverview,
            RaftLogComparison as LogTable, RaftLogComparisonRow as LogRow,
        };

        pub mod sentences {
            pub use image_cloud_client::observe::describe_events::{
                describe_cause as occasion, describe_coordinator as who_leads, describe_election as how_elected,
                describe_election_reason as why_it_leads, describe_event as told, describe_win as merit,
                format_nodes as nodes,
            };
        }
    }

    pub mod people {
        pub use image_cloud_client::sharing::{
            CreatedShareLink as MadeLink, DecryptedInboxItem as ReadLetter, DecryptedShareLink as OwnLink,
            ImageViewOutcome as ViewAnswer, MAX_NAME_CHARS as LONGEST_NAME, OpenedImage as Opened,
            PreparedImageView as Prepared, PreviewMetadata as Glimpse, RegistrationOptions as Newcomer,
            SavedImageView as Viewed, SavedOfflineView as ViewedOffline, SealedImageFile as SealedFile,
            ShareLinkImageCopy as SentCopy, ShareLinkOptions as LinkTo, ShareOptions as Sharing,
            SharingError as PeopleError, UploadedBlob as KeptCopy, UserNames as Names, UserSession as Person,
            ViewLeaseReceipt as Leased, ViewOutputTarget as Output, check_registration as may_register, join,
            load_identity as keys_of, metadata_offset as glimpse_begins, register, request_view as ask,
            seal_on_node as lock, view_offline,
        };

        pub mod albums {
            pub use image_cloud_client::sharing::albums::{Album, AlbumLink};
        }

        pub mod audit {
            pub use image_cloud_client::sharing::audit::{
                AuditError as AuditFault, ImageAuditReport as ReportedImage, ImageAuditReport as Told, verify,
            };
        }

        pub mod keys {
            pub use image_cloud_client::keystore::{
                CatalogEntry as KeptPicture, KeyStore, OfflineViewLease as Lease, OriginalImageHash as OriginalHash,
                PassphrasePrompt as AskPassphrase, RequestJournalEntry as JournalEntry,
                RequestJournalEntry as Journalled, StoredViewLeases as StoredLeases, StoredViewLeases as Leased,
                UserIdentity as Identity, ViewLeaseError as LeaseError, ViewLeaseStore as LeaseStore,
                require_single_cluster as only_one,
            };
        }

        pub mod sink {
            pub use image_cloud_client::sharing::output_file::{
                OutputDestination as Sink, OutputWriteError as SinkError, OverwritePolicy as Existing,
                PendingOutputWriter as Draft, TempFile as Temporary, default_sealed_name as locked_name,
                ensure_output_directory as is_directory, numbered_path as numbered, persist_numbered as name_finished,
                truncate_file_name as fitting,
            };
        }
    }
}

pub mod config {
    pub use image_cloud_base::config::{
        ClusterConfig, ConfigError, ConfiguredNode, DEFAULT_CONFIG, ElectionConfig as ElectionNumbers,
        ElectionStrategyName as StrategyName, FailureConfig as FailureNumbers, HttpConfig as HttpRules,
        HttpTlsMode as HttpTls, JobsConfig as JobNumbers, LimitsConfig as LimitNumbers,
        RecoveryConfig as RecoveryNumbers, SettingOrigins as Origins, SettingWithOrigin as Setting,
        SettingsByKey as Settings, expand_tilde as from_home, format_settings as as_file,
        max_supported_version as newest_level, parse_with_command as parse_as, with_build_id as with_build,
        with_tilde_expansion as with_home,
    };
    pub use image_cloud_base::deprecated::parse_arguments;
    pub use image_cloud_base::fs::{create_directory, create_private_directory, sync_parent_directory as sync_name};
    pub use image_cloud_base::terminal::terminal_width;

    pub mod secrets {
        pub use image_cloud_base::config::secrets::{
            ADMIN_TOKEN_FILE, AdminToken, CA_CERT_FILE as AUTHORITY_FILE, CLUSTER_KEY_FILE,
            CertificateAuthority as Authority, CertificateValidity as Validity,
            ClusterConnectionDetails as JoinedCluster, ClusterKeyBytes as KeyBytes, ClusterKeyRing as ClusterKeys,
            NODE_VALIDITY_YEARS as NODE_YEARS, NodeCertificateError as CertificateFault, NodeSecrets,
            NodeTlsCredentials as Credentials, OLD_KEYS_FILE, Passphrase, SECRET_BYTES, SecretDirectory, SecretsError,
            UserIdentityFile as IdentityFile, cluster_name_from_ca as cluster_of_authority,
            disable_core_dumps as leave_no_core_dump, has_ca_key as has_authority_key, is_bundle,
            join_local_cluster as of_cluster_here, load_bundle as of_bundle, load_or_create as of_one_machine,
            load_or_create_with_addresses as of_machine_at, node_name, parse_node_name as node_of_name,
            random_bytes as random, read_certificates, read_cluster_key, read_cluster_keys, read_secret,
            restore_backup as restore_copy, restore_backup as put_back,
        };

        pub mod bundles {
            pub use image_cloud_base::config::secrets::bundles::{
                BundleAction as Occasion, GeneratedSecretBundles as Bundles, distribute_keys as spread_keys,
                generate as make, operator_dir as operator, rotate_token as new_token,
            };
        }

        pub mod key_ring {
            pub use image_cloud_base::config::secrets::key_ring::{
                ClusterKeyMetadata as KeyRecord, ClusterKeyRing as ClusterKeys, ClusterKeyState as KeyState,
                OLD_KEYS_FILE, RetireKeyOutcome as Retirement, export_if_newer as newer_than, import as adopt, list,
                read_cluster_keys, retire, rotate,
            };
        }
    }

    pub mod variables {
        pub use image_cloud_base::config::env::{EnvOverrides as Variables, LOG_LEVEL, NODE_ID, PEERS_JSON, PORT};
    }
}

pub mod core {

    pub mod blob_gc {
        pub use image_cloud_core::blob_lifecycle::{
            BlobGcAction as Action, BlobQuarantineTracker as Collector, QUARANTINE_PERIOD, UPLOAD_GRACE_PERIOD,
            UnreferencedBlob,
        };
    }

    pub mod compaction {
        pub use image_cloud_core::log_compaction::{
            LogCompactionStats as Seen, SnapshotScheduler as Compaction, SnapshotThresholds as Limits,
        };
    }

    pub mod election {
        pub use image_cloud_core::election::{
            BootstrapMode as FirstStart, CoordinatorNomination as Nomination, Election, ElectionEffect as Effect,
            ElectionInput as Input, ElectionPhase as Phase, ElectionRule as Rule, ElectionSettings as Settings,
            ElectionStrategy as Strategy, RaftElectionToggle as NativeElections, RaftView,
        };
    }

    pub mod failure {
        pub use image_cloud_core::failure_injection::{
            FailureInjector as Failures, FailureInjectorEffect as Effect, FailureInjectorInput as Input,
            FailureInjectorSettings as Settings,
        };
    }

    pub mod faults {
        pub use image_cloud_core::network_faults::{
            LinkFaultTable as Faults, MessageDirection as Direction, MessageFaultVerdict as Verdict,
        };
    }

    pub mod group_commit {
        pub use image_cloud_core::group_commit::GroupCommitPolicy as GroupCommit;
    }

    pub mod jobs {
        pub use image_cloud_core::job_admission::{
            AdmissionController as Jobs, CompletedJob as Done, JobAdmissionDecision as Admission,
            JobAdmissionSettings as Settings, JobCounters as Counters, JobPhase as Phase, OverloadRejection as Busy,
        };
    }

    pub mod ledger {
        pub use image_cloud_core::ledger::{
            DEDUP_TTL_MS as ANSWERS_KEPT_MS, IDLE_TICK_INTERVAL_MS as IDLE_MS, InboxRecord as WrittenLetter,
            InboxTable as Letters, KvPage as Page, LeaderClock, Ledger, MAX_PAGE_BYTES as PAGE_LIMIT, MajorityClock,
            OfferBlobTable as Kept, ShareLinkRecord as OpenLink, ShareLinkTable as Links, UserKeyResetTable as Resets,
            WithdrawnBlobTable as Withdrawals,
        };
    }

    pub mod liveness {
        pub use image_cloud_core::failure_detector::{
            FailureDetector as Liveness, FailureDetectorEffect as Effect, FailureDetectorInput as Input,
            FailureDetectorSettings as Settings, PortProbeOutcome as ProbeOutcome,
        };
    }

    pub mod membership {
        pub use image_cloud_base::protocol::membership::format_quorum_loss as without_majority;
        pub use image_cloud_core::membership::{
            InvalidMembershipChangeError as InvalidRequest, Membership, MembershipChangePlan as Plan,
            MembershipChangeRejectedError as ChangeRefused, MembershipChangeRejectedError as Refusal,
            MembershipContext as Situation, ValidatedMembershipChange as ValidRequest, lost_majority, plan_admission,
            plan_removal, precheck as check,
        };

        pub mod admission {
            pub use image_cloud_core::membership::connection_policy::{
                AckedLogPositions as Confirmed, AdmissionContext as Here, PeerMembership as CallerStatus,
                RaftRequestKind as Kind, RaftRequestRejection as Inadmissible, admit, should_disconnect as is_shut_out,
            };
        }
    }

    pub mod placement {
        pub use image_cloud_core::job_placement::{
            JobPlacementEffect as Effect, JobPlacementInput as Input, JobPlacementSettings as Settings,
            NodeLoadTable as Placement,
        };
    }

    pub mod presence {
        pub use image_cloud_core::member_presence::{
            MemberPresenceView as Seen, NodeAbsenceTracker as Presence, PRESENCE_WINDOW as PRESENT,
        };
    }

    pub mod recovery {
        pub use image_cloud_core::node_lifecycle::{
            NodeRecovery as Recovery, NodeRecoveryEffect as Effect, NodeRecoveryInput as Input,
            NodeRecoverySettings as Settings,
        };
    }

    pub mod redirect {
        pub use image_cloud_core::leader_redirect::KnownLeader as LeaderKnowledge;
    }
}

pub mod daemon {
    pub use image_cloud_node::daemon::{
        NodeOptions, init_logging, is_rust_log_set, lan_addresses as home_addresses, run, set_log_level,
    };

    pub mod raft_logs {
        pub use image_cloud_node::daemon::raft_log_source::WeakRaftHandle as RaftLogs;
    }
}

pub mod demo {

    pub mod afterwards {
        pub use image_cloud_demo::run::idle_after_report::keep_running;
    }

    pub mod checker {
        pub use image_cloud_demo::load::response_check::ImageChecker;
    }

    pub mod clients {
        pub use image_cloud_demo::load::client_limits::{
            MAX_IN_FLIGHT_PER_CLIENT as IN_FLIGHT_PER_CLIENT, MAX_SEND_DELAY as NOT_SENT_AFTER,
        };
        pub use image_cloud_demo::load::clients::{LoadTestClient as Client, SendAllRequests as SendAll};
        pub use image_cloud_demo::load::request_task::{
            LoadTestContext as Load, LoadTestCounters as Counters, LoadTestTarget as Service,
            RequestArrivalModel as Model,
        };
    }

    pub mod cluster {
        pub use image_cloud_demo::cluster::local_cluster::{
            LocalCluster as OwnCluster, LocalClusterError as ClusterError, LocalClusterSettings as ClusterPlan,
            NODE_ARGUMENT, NodeLogEcho as Echo, SharedLocalCluster as SharedCluster,
        };
        pub use image_cloud_demo::deprecated::run_as_node;
    }

    pub mod compare {
        pub use image_cloud_demo::compare_runs::{
            CompareArguments as Arguments, ComparedRunReport as Run, format_comparison as table, read_report as read,
        };
        pub use image_cloud_demo::deprecated::compare_single_runs as run;
    }

    pub mod driver {
        pub use image_cloud_demo::run::scenario_driver::{
            FailureScenarioDriver as Driver, POLL_INTERVAL as LOOK_EVERY, build_observation as observation,
            execute_command as perform, watch_nodes,
        };
    }

    pub mod interrupt {
        pub use image_cloud_demo::console::interrupt::{
            ShutdownSignal as Interrupt, ShutdownSignalWatcher as Signals, listen,
        };
    }

    pub mod lesson {
        pub use image_cloud_demo::lesson::{LessonArguments as Arguments, run};
    }

    pub mod load {
        pub use image_cloud_demo::deprecated::run_load as load;
        pub use image_cloud_demo::run::load_phase::{LoadTestResult as LoadResult, LoadTestResult as Loaded};
    }

    pub mod machine {
        pub use image_cloud_demo::load::host_info::{ProcessUsageMeter as OwnUsage, host_info as host};
    }

    pub mod observer {
        pub use image_cloud_demo::cluster::observer::{
            DemoClusterObserver as Observer, PolledClusterState as Snapshot, format_event as narrate,
        };
    }

    pub mod options {
        pub use image_cloud_demo::run::options::{
            CliUsageError as UsageError, ClusterTarget as Target, DemoArguments as Arguments,
            DemoRunOptions as Options, DemoSubcommand as Command, FailureInjectionMode as FailureMode,
        };
    }

    pub mod outages {
        pub use image_cloud_demo::analyze::failure::{
            NodeCatchUpStats as Recovery, NodeFailureReport as Failure, NodeUnavailabilityKind as Loss,
        };
        pub use image_cloud_demo::analyze::in_memory::{
            ResponseTimestamps as AnswerTimes, UnresponsivePeriod as Silence, extract_failures as failures,
        };
        pub use image_cloud_demo::analyze::leadership::{Election, extract_elections as elections};
        pub use image_cloud_demo::format::seconds_since;
    }

    pub mod page {
        pub use image_cloud_demo::run::dashboard::open;
    }

    pub mod periods {
        pub use image_cloud_demo::analyze::failure_impact::{
            FailurePeriodMetrics as Period, ProbeWriteStats as Writes,
        };
        pub use image_cloud_demo::analyze::in_memory::compute_periods as periods;
    }

    pub mod pictures {
        pub use image_cloud_demo::load::input_images::{
            InputImage as Picture, InputImageError as PictureError, LoadedImages as OwnPictures, generate as make, load,
        };
    }

    pub mod plan {
        pub use image_cloud_demo::load::request_plan::{
            LoadTestPlan as Plan, OperationMix as WorkMix, PlannedRequest as Planned,
        };
    }

    pub mod preparation {
        pub use image_cloud_demo::deprecated::prepare;
        pub use image_cloud_demo::run::setup::{PreparedLoadTest as Prepared, SetupError as Refusal};
    }

    pub mod progress {
        pub use image_cloud_demo::console::progress::{
            ProgressBarVisibility as Bar, ProgressDisplay as Progress, RequestRateMeter as MovingRate,
        };
    }

    pub mod record {
        pub use image_cloud_demo::load::request_record::{
            FailedRequestError as Refused, LoadRequestKind as Kind, LoadRequestOutcome as Outcome,
            LoadRequestRecord as Record, RequestAttemptRecord as AttemptRecord,
        };
    }

    pub mod replicas {
        pub use image_cloud_demo::cluster::replica_check::wait_for_convergence as until_equal;
    }

    pub mod report {
        pub use image_cloud_demo::analyze::in_memory::{ReportInputs, ReportInputs as Surroundings};
        pub use image_cloud_demo::analyze::report::{
            AttemptStats as Attempts, LoadBalancingStats as LoadBalancing, LoadTestReport as Report,
            LoadTestTotals as Totals, ThresholdResult as ThresholdRow,
        };
        pub use image_cloud_demo::cluster::node_stats::{NodeReportRow as NodeRow, ResourceUsage as Usage};
        pub use image_cloud_demo::load::host_info::HostMachineSpecs as Host;
        pub use image_cloud_demo::load::verification_workers::VerificationStats as Verification;
        pub use image_cloud_demo::record::run_record::SCHEMA_VERSION;
        pub use image_cloud_demo::record::settings::{
            InputImageStats as PictureRow, LoadTestSettings as Run, ToolVersion as Tool,
        };

        pub mod hdr {
            pub use image_cloud_demo::deprecated::encode_hlog as hlog;
            pub use image_cloud_demo::render::hdr_histogram::format_hgrm as hgrm;
        }

        pub mod html {
            pub use image_cloud_demo::render::html::{escape, render_html as html};
        }

        pub mod json {
            pub use image_cloud_demo::render::json::render_json as json;
        }

        pub mod short {
            pub use image_cloud_demo::render::summary::render_summary as last_screen;
        }

        pub mod story {
            pub use image_cloud_demo::analyze::narrative::{
                PERIOD_METRIC_NAMES as FIGURES, period_metrics as figures, period_name as name, summarize as sentences,
            };
            pub use image_cloud_demo::format::format_ms as time;
        }

        pub mod svg {
            pub use image_cloud_demo::deprecated::render_chart as chart;
            pub use image_cloud_demo::deprecated::render_svg_file as picture;
            pub use image_cloud_demo::render::svg::{STYLE, escape, node_color as node_colour};
        }

        pub mod text {
            pub use image_cloud_demo::console::terminal::{ColorMode as Colour, TerminalTextStyle as Style, paint};
            pub use image_cloud_demo::deprecated::render_body as body;
            pub use image_cloud_demo::deprecated::render_text as page;
            pub use image_cloud_demo::deprecated::{format_election as election, render_header as header};
            pub use image_cloud_demo::format::{
                format_count as plural, format_offset as moment, format_percent as share, format_significant as figure,
                format_thousands as grouped, wrap_text as wrapped,
            };
            pub use image_cloud_demo::render::sections::{
                format_rights_summary as rights_in_short, format_threshold_value as value,
            };
        }
    }

    pub mod run {
        pub use image_cloud_demo::cli::main;
    }

    pub mod run_directory {
        pub use image_cloud_demo::deprecated::write_report as write;
        pub use image_cloud_demo::record::run_directory::{REPORT_FILES as FILES, create, run_id, update_latest_link};
    }

    pub mod scenario {
        pub use image_cloud_demo::cluster::failure_scenario::{
            FailureCommand as Command, FailureEndTrigger as Ending, FailureScenario as Scenario,
            FailureScenarioSettings as Settings, MAX_FAILURE_DURATION as LONGEST, MIN_FAILURE_DURATION as SHORTEST,
            RandomFailureScheduler as RandomFailures, ScenarioObservation as Observation,
        };
    }

    pub mod share {
        pub use image_cloud_demo::load::share_workload::{
            REQUESTS_IN_FLIGHT_PER_CLIENT as LANES, SealedImageCheck as ToCheck, ShareOperation as Next,
            ShareWorkload as Share, WorkloadResponse as Answered,
        };

        pub mod plan {
            pub use image_cloud_demo::load::share_workload::plan::{
                ShareWorkloadPlan as SharePlan, ViewTargetSelector as Shelf,
            };
        }

        pub mod proof {
            pub use image_cloud_demo::load::share_workload::reconcile::{
                ImageViewAccounting as Account, ViewOutcomes as Asked, ViewReconciliationTotals as RightsProof,
            };
        }
    }

    pub mod statistics {
        pub use image_cloud_demo::analyze::statistics::{
            LatencyDistribution as Distribution, LatencySummary as Latencies, PlacementCounts as Decisions,
            RequestStatistics as Statistics, TimelineBucket as Second,
        };
        pub use image_cloud_demo::record::metrics::{LatencyPercentilesMs as LatencyMs, LoadTestMetrics as Metrics};
    }

    pub mod terminal {
        pub use image_cloud_demo::console::terminal::{
            ColorMode as Colour, TerminalTextStyle as Style, columns, detect_color_mode as colour,
            is_terminal as is_watched, paint, print,
        };
    }

    pub mod threshold {
        pub use image_cloud_demo::analyze::threshold::{
            ComparisonOperator as Comparison, LatencyStatistic as LatencyFigure, MetricThreshold as Threshold,
            ThresholdMetric as Metric,
        };
    }

    pub mod tour {
        pub use image_cloud_demo::tour::{TourArguments as Arguments, run};
    }

    pub mod verify {
        pub use image_cloud_demo::load::verification_workers::{
            ResponseChecker as Checker, ResponseVerifyMode as Verify, VerificationJob as Check,
            VerificationQueue as Queue, VerificationResults as Findings, VerificationWorkers as Workers,
            compare_bytes as same_bytes, spawn_workers as start,
        };
    }

    pub mod writes {
        pub use image_cloud_demo::load::write_probe::{WriteProbe as Writer, WriteProbeSample as Write};
    }
}

pub mod http {
    pub use image_cloud_node::deprecated::JobAdmissionResult as Reservation;
    pub use image_cloud_node::http::{
        AdminTokenFile as TokenFile, HttpAccessPolicy as Access, HttpListener as Door,
        HttpServerSettings as ServerSettings, MemoryReservationGuard as Sending, RunningHttpServer as Server,
        ServerCertificate as Certificate, StandbyState as Standby, openapi_json, serve,
        serve_share_links as serve_links, serve_standby as stand_by, server_config,
    };
    pub use image_cloud_node::jobs::JobAdmissionRequest as JobOrder;
    pub use image_cloud_node::services::backup::BackupStream as Backup;
    pub use image_cloud_node::services::{
        AuthenticatedUser as Authenticated, KvQuery as Question, KvQueryResult as Found, RequestLimits as Limits,
        SignedImageHeader as SignedHeader, UnverifiedSignature as Claim, UserFilter as WhichUsers,
    };
}

pub mod id {
    pub use image_cloud_base::id::{
        ClusterId, ImageId, ImageNonce, Incarnation, KeyId, LogPosition, MemberId, NodeId, NodeLoad as Load, RequestId,
        Term, UserId, UserKeyId,
    };
}

pub mod identity {
    pub use image_cloud_base::identity::{
        AUTH_SCHEME as SCHEME, AuthorizationHeader as Authorization, AuthorizationHeaderError as AuthorizationError,
        BlobKey as SecondKey, ClusterKeyPair as ClusterReader, HpkeBinding as SealedFor, SIGNATURE_BYTES,
        ShareLinkSecret as LinkSecret, Signature, SignedRequestFields as SignedRequest, UserPrivateKeys as UserSecret,
        ViewKey as Released, open, seal,
    };
}

pub mod image {
    pub use image_cloud_image::deprecated::downscale as smaller;
    pub use image_cloud_image::lsb_label::label;
    pub use image_cloud_image::probe_header::probe;
    pub use image_cloud_image::seal::seal;
    pub use image_cloud_image::unseal::unseal;
    pub use image_cloud_image::{
        BufferPool as Scratch, ClusterId, ClusterKey, CoverImage as Cover, DataKey, ImageAccessTerms as Terms,
        ImageError, ImageFileFormat as Format, ImageInfo as Probe, ImageKeyWrap as Wrap, ImageNonce,
        ImageSizeLimits as Limits, ImageTask as Task, ImageTask as Work, KeyId, KeyRing, LabelCapacity as Capacity,
        PreviewKind as Preview, PublicSealHeader as PublicPart, SealKeys, SealOptions, SealedImageHeader as Header,
        SealedImageInfo as Inspection, UnsealedImage as Unsealed, UserId, capacity, check_integrity as check_whole,
        decrypt_image, detect_corruption as damage, encrypt_image, estimate_label_memory as decoded_bytes,
        estimate_seal_memory as sealing_bytes, has_sealed_prefix as begins_locked, inspect, preview,
        read_header as header_of, read_label, safe_file_name, seal_with_header as seal_under,
        unseal_with_data_key as unseal_with, unseal_with_key_ring as unseal_under,
    };

    pub mod cover {
        pub use image_cloud_image::cover::CoverImage as Cover;
    }

    pub mod encrypt {
        pub use image_cloud_image::encrypt::{decrypt_image, encrypt_image};
    }

    pub mod error {
        pub use image_cloud_image::error::ImageError;
    }

    pub mod file_name {
        pub use image_cloud_image::file_name::{safe_file_name, safe_stem};
    }

    pub mod format {
        pub use image_cloud_image::file_format::ImageFileFormat as Format;
    }

    pub mod header {
        pub use image_cloud_image::seal_header::{
            DataKey, FORMAT_VERSION as VERSION, ImageAccessTerms as Terms, ImageKeyWrap as Wrap,
            MAX_NAME_BYTES as LONGEST_NAME, MAX_RIGHTS as MOST_RIGHTS, PublicSealHeader as PublicPart,
            SealedImageHeader as Header,
        };
    }

    pub mod keys {
        pub use image_cloud_image::cluster_keys::{ClusterId, ClusterKey, ImageNonce, KeyId, KeyRing, UserId};
    }

    pub mod label {
        pub use image_cloud_image::lsb_label::{
            LabelCapacity as Capacity, capacity, estimate_label_memory as decoded_bytes, label, read_label,
        };
    }

    pub mod limits {
        pub use image_cloud_image::limits::ImageSizeLimits as Limits;
    }

    pub mod lsb {
        pub use image_cloud_image::lsb::{
            DATA_AREA_HIGH_NIBBLE as DATA_AREA, extract_bits, read_nibbles, write_nibbles,
        };
    }

    pub mod photograph {
        pub use image_cloud_image::synthetic_photo::{
            EncodingError, SyntheticPhoto as Photograph, generate_photos as photographs,
        };
    }

    pub mod probe {
        pub use image_cloud_image::probe_header::{ImageInfo as Probe, detect_corruption as damage, probe};
    }

    pub mod scratch {
        pub use image_cloud_image::buffer_pool::BufferPool as Scratch;
    }

    pub mod seal {
        pub use image_cloud_image::seal::{
            SealKeys, SealOptions, estimate_seal_memory as sealing_bytes, sanitize_name as file_name, seal,
            seal_with_header as seal_under, seal_without_cover as without_cover,
        };
    }

    pub mod smaller {
        pub use image_cloud_image::deprecated::downscale as smaller;
        pub use image_cloud_image::resize::{MAX_SIDE as SIDE, PreviewKind as Preview, preview};
    }

    pub mod unseal {
        pub use image_cloud_image::unseal::{
            SealedImageInfo as Inspection, UnsealedImage as Unsealed, check_integrity as check_whole,
            has_sealed_prefix as begins_locked, inspect, read_header as header_of, unseal,
            unseal_with_data_key as unseal_with, unseal_with_key_ring as unseal_under,
        };
    }
}

pub mod node {
    pub use super::upkeep::{data_dir, init, key_command, reset};
    pub use image_cloud_node::actor::{
        ElectionMessageReceived as ElectionArrived, GetStatus as StatusAsked, GetSyncState as SyncAsked,
        HeartbeatReceived as HeartbeatArrived, NodeActor, NodeActorComponents as Parts,
        PeerConnectionClosed as PeerClosed, StopNode as StopCommanded,
    };
    pub use image_cloud_node::admin::NodeError;
    pub use image_cloud_node::daemon::{NodeOptions, init_logging, is_rust_log_set, run};
    pub use image_cloud_node::deprecated::JobAdmissionResult as Reservation;
    pub use image_cloud_node::jobs::{
        JobAdmissionRequest as JobOrder, JobQueue as Desk, WorkerContext as Tools, start_workers,
    };
    pub use image_cloud_node::services::{
        AuthenticatedUser as Authenticated, BlobService as KeptPictures, BlobStore as KeptStore,
        BlobTransferPermit as Turn, BlobWriter as Arriving, HELD_REQUEST_PERMITS, KvQuery as Question,
        KvQueryResult as Found, LedgerService as LedgerAccess, MembershipService, Node, ReadinessKind as Need,
        RequestLimits as Limits, RightsService as RightsDesk, ShareLinkBaseUrl as LinkPlace,
        SignedImageHeader as SignedHeader, UnverifiedSignature as Claim, UserFilter as WhichUsers,
        health_warnings as warnings, store_problem as refused,
    };
    pub use image_cloud_node::state::quorum::{NO_QUORUM_TIMEOUT as NO_QUORUM_AFTER, lost_majority};
    pub use image_cloud_node::state::{
        ClusterKeyFileCache as Keys, KEY_CACHE_TTL as LOOK_EVERY, SharedNodeState as Shared,
    };

    pub mod backup {
        pub use image_cloud_node::deprecated::start_backup as make;
        pub use image_cloud_node::services::backup::BackupStream as Backup;
    }

    pub mod cores {
        pub use image_cloud_node::actor::node_core::{
            KnownPeers as Peers, NodeCore as Cores, NodeCoreEffect as Effect, NodeCoreInput as CoreInput,
            NodeCoreSettings as Settings, NodeTickMeasurements as Measured,
        };
    }

    pub mod home_network {
        pub use image_cloud_node::transport::lan_addresses::addresses;
    }

    pub mod logs {
        pub use image_cloud_node::daemon::raft_log_source::WeakRaftHandle as RaftLogs;
    }

    pub mod resources {
        pub use image_cloud_node::actor::process_stats::{ResourceUsage as Usage, usage};
    }

    pub mod sole_member {
        pub use image_cloud_node::admin::restore::DisasterRecoveryPlan as SoleMember;
    }

    pub mod sole_member_error {
        pub use image_cloud_node::admin::restore_error::DisasterRecoveryError as SoleMemberError;
    }
}

pub mod pages {
    pub use image_cloud_client::web::{PageAssets as Files, WebPageServer as Page};

    pub mod gallery {
        pub use image_cloud_client::web::gallery::GalleryAppState as Gallery;
    }

    pub mod live {
        pub use image_cloud_client::web::dashboard::{
            DEFAULT_PORT as PORT, DashboardError as LiveError, DashboardServer as LivePage, open,
            with_report_path as told_of,
        };
        pub use image_cloud_demo::replay::open_recorded;

        pub mod answers {
            pub use image_cloud_client::web::dashboard::request_stats::SharedRequestStats as Answers;
        }

        pub mod board {
            pub use image_cloud_client::web::dashboard::lesson_panel::{
                END_LABEL as END, LessonPanel as Board, LessonPanelState as Shown,
            };
        }

        pub mod buttons {
            pub use image_cloud_client::web::dashboard::fault_buttons::{
                ButtonAction as What, DashboardButtonSet as Buttons, FaultButtonOutcome as Outcome,
                FaultButtonPress as Press, KillNodeFn as Kill,
            };
        }

        pub mod frame {
            pub use image_cloud_client::web::dashboard::view_model::{
                ClusterObservation as Scene, DashboardFrame as Frame, FaultyLinkDisplay as LinkShown,
                LiveMetrics as Figures, NodeDisplay as NodeShown, NodeDisplayKind as Kind, NodeObservation as Seen,
                ServiceAvailability as Verdict,
            };
        }

        pub mod recent {
            pub use image_cloud_client::web::dashboard::history::{
                DashboardHistory as Recent, DashboardUpdate as News, TimelineEvent as Sentence, TimelineEvent as Told,
            };
        }

        pub mod recorded {
            pub use image_cloud_client::web::dashboard::replay::{RecordedRunReport as Report, build_frames as play};
            pub use image_cloud_demo::record::run_record::RecordedRunError as RunError;
            pub use image_cloud_demo::replay::RecordedRun as Recorded;
        }

        pub mod watch {
            pub use image_cloud_client::web::dashboard::poller::ClusterMonitor as Watch;
        }
    }
}

pub mod peers {
    pub use image_cloud_client::p2p::{
        DownloadProgressFn as Progress, IncomingOffer as Offered, P2pHttpClients as Connections, P2pServer as HandOut,
        P2pTransferError as PeerError, fetch,
    };

    pub mod tls {
        pub use image_cloud_client::p2p::tls::{client_config as calling, server_config as answering};
    }
}

pub mod protocol {

    pub mod address {
        pub use image_cloud_base::protocol::address::{HostAndPort as Address, ParseAddressError as AddressError};
    }

    pub mod backup {
        pub use image_cloud_base::protocol::backup::{
            BackupError, BackupMember as FormerMember, BackupMetadata as Description, BackupVerifier as Check,
            MAX_BACKUP_BYTES as BACKUP_LIMIT_BYTES, RecordCounts as Amount, read, write,
        };

        pub mod route {
            pub use image_cloud_base::protocol::backup::route::BACKUP;
        }
    }

    pub mod cause {
        pub use image_cloud_base::protocol::election_cause::ElectionCause as Cause;
    }

    pub mod codec {
        pub use image_cloud_base::protocol::codec::{
            CodecError, MAX_MESSAGE_BYTES as LIMIT_BYTES, MAX_SNAPSHOT_BYTES as SNAPSHOT_LIMIT_BYTES, decode,
            decode_snapshot, encode, encode_into, encode_snapshot, hash, write,
        };
    }

    pub mod election {
        pub use image_cloud_base::protocol::election::{
            CampaignKind as Campaign, CandidateStatus as Standing, ElectionCause as Cause, ElectionMessage,
            ElectionResult, ElectionRoundId as RoundId, Heartbeat, ProbeVerdict as Finding,
        };
    }

    pub mod event {
        pub use image_cloud_base::protocol::event::{NodeEvent as Event, NodeEventKind as EventKind};
    }

    pub mod fault {
        pub use image_cloud_base::protocol::network_faults::{
            InvalidLinkFaultError as FaultError, NetworkLinkFault as LinkFault, find_partitions as sides,
            format_faults as in_words,
        };
    }

    pub mod frame {
        pub use image_cloud_base::protocol::peer_frame::{
            HandshakeRejection as Refusal, MAGIC, MAX_HANDSHAKE_BYTES as HELLO_LIMIT_BYTES, OpaqueBytes as Opaque,
            PREAMBLE_BYTES, PeerHandshakeRequest as Hello, PeerHandshakeResponse as Welcome,
            PeerTrafficClass as Purpose, PeerWireFrame as NodeFrame, RaftConnectionKind as Lane,
            UnknownProtocolError as ForeignProtocol, VersionMismatchError as OtherLevel,
            max_transfer_time as time_on_the_way, parse_preamble as level_of, preamble,
        };
    }

    pub mod invitation {
        pub use image_cloud_base::protocol::invitation::{
            CODE_PREFIX as BEGINNING, CertificateFingerprint as Fingerprint, InvitationCode as InvitationLine,
            ParseInvitationError as NoInvitation, SECRET_BYTES, encode_secret as secret_text,
        };
    }

    pub mod job {
        pub use image_cloud_base::protocol::job::{
            EncryptionRequest, EncryptionResponse, ImageJobKind as Operation, ImageLabel as Label,
            JobAnnouncementBatch as Announcement, SealedImageEncoding as SealForm,
        };

        pub mod route {
            pub use image_cloud_base::protocol::job::route::{
                ANNOUNCEMENTS, CLUSTER, ELECTIONS, EVENTS, FAIL, FAULTS, JOB_MICROS, LABEL, LEADER, LIVEZ, LOG,
                METRICS, NODE, OPENAPI, READYZ, READYZ_FOR_STORE, REPEATED, REQUEST_ID, RESTART, SEAL, SHUTDOWN,
                STATUS, UPGRADE,
            };
        }
    }

    pub mod kept {
        pub use image_cloud_base::protocol::blobs::{
            BlobRef as KeptFile, BlobRequest as KeptRequest, BlobResponse as KeptResponse, CHUNK_BYTES as PIECE_BYTES,
            FileHash, OfferBlob as KeptOffer,
        };

        pub mod route {
            pub use image_cloud_base::protocol::blobs::route::BLOBS as KEPT;
        }
    }

    pub mod known {
        pub use image_cloud_base::protocol::forward_compat::{if_known, known_items};
    }

    pub mod kv {
        pub use image_cloud_base::protocol::kv::{
            DEFAULT_MAX_KEY_BYTES as KEY_LIMIT_BYTES, DEFAULT_MAX_VALUE_BYTES as VALUE_LIMIT_BYTES,
            KvAtomicBatch as Batch, KvBatchOperation as BatchOperation, KvBulkItemResult as BulkAnswer,
            KvBulkRequest as Bulk, KvBulkRequestItem as BulkRequest, KvBulkResponse as BulkAnswers, KvItem as Item,
            KvListResponse as Listed, KvWatchEvent as Changed, KvWriteResponse as Written,
            MAX_KEY_BYTES as MOST_KEY_BYTES, MAX_OPERATIONS as OPERATIONS_LIMIT,
            MAX_REQUEST_OVERHEAD_BYTES as BESIDE_VALUE_BYTES, MAX_VALUE_BYTES as MOST_VALUE_BYTES,
            StateHashResponse as StateHash, as_printable_text as text_of, text_or_base64,
        };

        pub mod route {
            pub use image_cloud_base::protocol::kv::route::{
                BULK, COMMIT, CREATE_REVISION, EXPIRES, HASH, KEY, KV, MOD_REVISION, REVISION, VERSION, WATCH,
                key_to_path as of_key, path_to_key as key_of,
            };
        }
    }

    pub mod ledger {
        pub use image_cloud_base::protocol::ledger::{
            CommandCaller as Caller, KvChange as Change, KvOperation, KvOperationResult as KvResult,
            KvPrecondition as Expectation, LedgerCommandOutput as Done, LedgerCommandRejection as Refused,
            LedgerCommandResult as Answer, LedgerError as RefusedWhy, LedgerRequest as Request, LedgerTime as Stamp,
            LedgerWriteCommand as Write, VersionedKeyValue as KeyValue,
        };
    }

    pub mod letters {
        pub use image_cloud_base::protocol::inbox::{
            FileHash, INBOX_ITEM_TTL_MS as KEPT_MS, InboxAction as LetterAction, InboxItem as Letter,
            InboxItemKind as Matter, InboxItemState as LetterState, InboxLedgerCommand as LetterCommand,
            InboxOutcome as LetterDone, InboxPage as Letters, InboxRequest as LetterRequest,
            InboxResponse as LetterAnswer, MAX_INBOX_PAGE_SIZE as LETTERS_LIMIT, MAX_OPEN_OFFERS as OPEN_OFFERS,
            MAX_OPEN_REQUESTS as OPEN_REQUESTS, MAX_PRESENCE_ADDRESSES as MOST_ADDRESSES, NewInboxItem as NewLetter,
            PRESENCE_TTL_MS as PRESENT_MS, RELAY_WAIT_TIMEOUT_MS as WAITING_MS, UserPresence as Presence,
        };

        pub mod route {
            pub use image_cloud_base::protocol::inbox::route::{INBOX as LETTERS, RELAY as JOINT};
        }
    }

    pub mod level {
        pub use image_cloud_base::protocol::cluster_version::ClusterVersion as Level;
    }

    pub mod links {
        pub use image_cloud_base::protocol::share_links::{
            CreateShareLinkRequest as LinkRequest, CreateShareLinkResponse as LinkMade, LIST_PURPOSE,
            MAX_IMAGES_PER_LINK as MOST_PICTURES, MAX_LINK_TTL_MS as LONGEST_MS, MAX_OPEN_LINKS as OPEN_LINKS,
            NewShareLink as NewLink, ShareLinkAction as LinkAction, ShareLinkCommand as LinkCommand,
            ShareLinkImage as LinkedPicture, ShareLinkList as Links, ShareLinkSummary as PictureLink,
            ShareLinkViewRequest as LinkViewRequest, ShareLinkViewResponse as LinkView,
            ShareLinkVisitorInfo as LinkLook, TOKEN_PURPOSE, VIEW_TTL_MS as VIEW_MS, link_id,
        };

        pub mod route {
            pub use image_cloud_base::protocol::share_links::route::SHARE_LINKS as LINKS;
        }
    }

    pub mod log {
        pub use image_cloud_base::protocol::log_tail::{
            LogTail as LogEnd, MAX_ENTRIES as ENTRIES_LIMIT, RaftLogEntrySummary as LogEntry,
        };
    }

    pub mod membership {
        pub use image_cloud_base::protocol::membership::{
            DEFAULT_CATCH_UP_TIMEOUT_MS as WAIT_MS, HandshakeNodeStatus as Introduction,
            MAX_CATCH_UP_LAG as NEARLY_CAUGHT_UP, MAX_CATCH_UP_TIMEOUT_MS as LONGEST_WAIT_MS,
            MAX_MEMBERS as MEMBERS_LIMIT, MemberAddresses as Place, MemberList as Members, MemberRole, MemberStatus,
            MembershipChangeKind as Change, MembershipChangeRequest as ChangeRequest,
            MembershipChangeResponse as Changed, PEER_PORT_OFFSET as PEER_PORT_DISTANCE,
            cluster_size_warning as warning_of_size, majority,
        };

        pub mod route {
            pub use image_cloud_base::protocol::membership::route::MEMBERS;
        }
    }

    pub mod problem {
        pub use image_cloud_base::protocol::problem_details::{ProblemCode, ProblemDetails as Problem};
    }

    pub mod refused {
        pub use image_cloud_base::protocol::ledger_error::{
            InboxItemState as LetterState, LedgerError as RefusedWhy, MAX_RIGHTS as MOST_RIGHTS,
            MAX_VIEWS as MOST_VIEWS,
        };
    }

    pub mod rights {
        pub use image_cloud_base::protocol::rights::{
            ImageAuditEntry as AuditEntry, ImageRightsAction as ImageAction, ImageRightsCommand as ImageCommand,
            ImageRightsOutcome as ImageDone, ImageRightsRecord as ImageRecord, Link, MAX_RIGHTS as MOST_RIGHTS,
            MAX_VIEWS as MOST_VIEWS, UnwrappedAccessTerms as WrapTerms, ViewBalance as Right, check_rights,
            genesis_hash as first_link,
        };
    }

    pub mod sharing {
        pub use image_cloud_base::protocol::sharing_api::{
            ClusterIdentityResponse as ClusterIdentity, ImageRightsActionRequest as RightsRequest,
            ImageRightsActionResponse as RightsAnswer, ImageRightsLookupRequest as LookRequest, InvitationRequest,
            InvitationResponse as Invitation, OwnedImage, OwnedImageList as Images, OwnerDetails as OwnersLook,
            RegisterUserRequest as Registration, RightsInfo as Look, RotateUserKeysRequest as Rotation,
            SealedImageHeaderRequest as HeaderRequest, SealedImageHeaderResponse as HeaderAnswer,
            UserChangeResponse as UserChanged, UserList as Users, parse_rights,
        };

        pub mod route {
            pub use image_cloud_base::protocol::sharing_api::route::{
                HEADER, IDENTITY, IMAGES, INVITATIONS, KEYS, RIGHTS, RIGHTS_INFO as LOOK, USER, USERS,
            };
        }
    }

    pub mod status {
        pub use image_cloud_base::protocol::status::{
            ClockSkew as WrongClock, ClusterUpgradeResponse as Upgraded, ElectedCoordinator as Leadership,
            NodeControlResponse as StandbyAnswer, NodeHealthWarning as Warning, NodeResources as Resources, NodeState,
            NodeStatus, PeerStatus, RaftRole, ResourceWarningKind as WarningAbout, StaleData as OldCopy,
        };
    }

    pub mod sync {
        pub use image_cloud_base::protocol::state_sync::{
            PlacementLoadEntry as PlacementEntry, RECOVER_COMMAND as END_OF_FAILURE,
            SimulateFailureRequest as FailCommand, StateSync, StateSyncResponse,
        };
    }

    pub mod typed {
        pub use image_cloud_base::units::parse::{
            integer_parser as whole, parse_duration as duration, parse_millis as milliseconds,
        };
    }

    pub mod user {
        pub use image_cloud_base::protocol::user::{
            BodyHash, InvitationId, MAX_NAME_BYTES as NAME_LIMIT, MAX_SIGNATURE_SKEW_MS as SIGNED_WITHIN_MS, PublicKey,
            RegistrationAuthorization as Admission, SignatureKeyAndTime as Signed, UnixMillis as Date, User,
            UserAccountCommand as UserCommand, UserPublicKeys as UserKeys, check_name, resolve_recipient as reader,
        };
    }

    pub mod words {
        pub use image_cloud_base::units::format::{
            format_duration as duration, format_list as listed, format_size as size, pluralize as count,
        };
    }
}

pub mod raft {
    pub use image_cloud_node::raft::{
        AppliedCommand as Applied, AppliedWrite as Written, ElectionCampaignError as CampaignError,
        ExportedState as Replica, LeadershipTransferError as HandOverError, MembershipError, ProposeError,
        RaftCommand as Command, RaftCommandOutcome as Outcome, RaftConfig as RaftSettings, RaftError, RaftNode,
        RaftTransport, RevisionCompacted as Forgotten, StateHashError as HashError, TransportError,
        reserved_bytes as reserved,
    };

    pub mod error {
        pub use image_cloud_node::raft::error::{
            ElectionCampaignError as CampaignError, LeadershipTransferError as HandOverError, ProposeError, RaftError,
            StateHashError as HashError,
        };
    }

    pub mod forward {}

    pub mod group {
        pub use image_cloud_node::raft::handle::{
            LOCAL_RAFT_TIMEOUT as ELECTION_WAIT, PEER_RPC_TIMEOUT as ANSWER_WAIT, REQUEST_TIMEOUT as ANSWER_LIMIT,
            RaftGroup as Group, request_timeout_error as no_answer_in_time,
        };
    }

    pub mod log_end {
        pub use image_cloud_node::raft::log_tail::tail_from_directory as of_directory;
    }

    pub mod log_store {
        pub use image_cloud_node::raft::log_store::{LogDump as LogFiles, LogStore, SEGMENT_BYTES, read_files};
    }

    pub mod machine {
        pub use image_cloud_node::raft::state_machine::{AppliedState as Applied, StateMachine as Machine};
    }

    pub mod messages {
        pub use image_cloud_node::raft::messages::{
            AppendRequest as Append, AppendResponse as Appended, LeaderTransferRejection as NotTransferred,
            LeaderTransferRequest as Transfer, RaftRequestEnvelope as Envelope, RaftRpcRequest as Request,
            RaftRpcResponse as Response, RequestVoteRequest as AskForVote, RequestVoteResponse as Voted,
            SnapshotChunk as Chunk,
        };
    }

    pub mod snapshot {
        pub use image_cloud_node::raft::snapshot::{FileSnapshotStore as FileSnapshots, SnapshotStore, StoredSnapshot};
    }

    pub mod state {
        pub use image_cloud_node::raft::replicated_state::{
            MAX_ELECTION_HISTORY as ELECTIONS_LIMIT, MAX_REMOVED_MEMBERS as REMOVED_LIMIT, ReplicatedState as State,
        };
    }

    pub mod sync_clock {
        pub use image_cloud_node::raft::stall_timer::StallTimer as SyncClock;
    }

    pub mod types {
        pub use image_cloud_node::raft::types::{
            CommittedTerm, Entry, LeaderId, LogId, Payload, RaftCommand as Command, RaftCommandOutcome as Outcome,
            Snapshot, SnapshotMeta, StoredMembership, Tokio, TypeConfig as Types, Vote, log_position as position,
        };
    }

    pub mod wait_clock {
        pub use image_cloud_node::raft::stall_timer::StallTimer as WaitClock;
    }
}

pub mod runner {
    pub use image_cloud_client::node_runner::{
        CombinedNodeLog as Log, NodeProcesses as Processes, NodeRunner as Runner, NodeRunnerConfig as Plan,
        NodeRunnerError as RunnerError, ProgressSender as Say, RotatingLogFile as BoundedFile,
        SelectedCluster as Chosen, StdinHandles as Inputs, find_free_addresses as free_place, is_listening as listens,
    };

    pub mod control {
        pub use image_cloud_client::node_runner::control_socket::{
            ControlServer as Control, RunnerControlRequest as Request, send_request as ask, wait_for_exit as ended,
        };
    }
}

pub mod scheduling {
    pub use image_cloud_base::thread_scheduling::{
        set_background_scheduling as bulk_in_the_background, set_batch_scheduling as bulk,
    };
}

pub mod signals {
    pub use image_cloud_base::signals::{ShutdownSignal as Interrupt, ShutdownSignalListener as StopSignals};
}

pub mod time {
    pub use image_cloud_base::time::{
        MonotonicTime as Moment, format_local as local_date, format_local_millis as local_moment,
        format_local_time as local_time_of_day, format_utc as utc_date, now, unix_millis,
    };
}

pub mod transport {
    pub use image_cloud_node::transport::{
        CONNECT_TIMEOUT, DialError, FailureGate as Gate, NetworkFaults as Faults, NodeTlsConfig as NodeTls,
        OwnMembershipStatus as OwnStatus, PeerPool as Links, RpcError as CallError, TransportConfig as LinkSettings,
        probe,
    };

    pub mod dial {
        pub use image_cloud_node::transport::dial::{
            DialError, DialTarget as Target, OutboundPeerConnection as Connection, dial, probe,
        };
    }

    pub mod faults {
        pub use image_cloud_node::transport::faults::{FaultInjector as Outlet, NetworkFaults as Faults};
    }

    pub mod gate {
        pub use image_cloud_node::transport::failure_gate::FailureGate as Gate;
    }

    pub mod listener {
        pub use image_cloud_node::transport::listener::{
            PeerListenerConfig as ListenerSettings, PeerMessageHandler as Inbound, serve,
        };
    }

    pub mod logs {
        pub use image_cloud_node::transport::log_position::LogPositionSource as Logs;
    }

    pub mod names {
        pub use image_cloud_node::transport::dns::{
            DnsLookupError as NoAddress, pending_lookup_error as unanswered, resolve, resolve_blocking as look_up,
        };
    }

    pub mod tls {
        pub use image_cloud_node::transport::tls::{
            AuthenticatedStream as Accepted, FailedTlsConnection as Refused, NodeTlsConfig as NodeTls,
            PeerTlsFailure as TlsFault, PeerTlsStream as PeerStream, TlsHandshakeError as HandshakeError,
        };
    }

    pub mod wire {
        pub use image_cloud_node::transport::framing::{
            FRAME_TIMEOUT, FrameReader, PeerProtocolError as WireError, encode_frame,
            write_with_timeout as write_within,
        };
    }
}

pub mod upkeep {
    pub use image_cloud_node::admin::NodeError;

    pub mod data_dir {
        pub use image_cloud_node::data_dir::{DataDir, DataDirError};
    }

    pub mod init {
        pub use image_cloud_node::admin::init::{add, init};
    }

    pub mod key_command {
        pub use image_cloud_node::admin::key_command::{
            ClusterKeyLocation as KeyPlace, list, retire, rotate, rotate_admin_token as new_token,
        };
    }

    pub mod reset {
        pub use image_cloud_node::admin::reset::{reset, reset_all};
    }

    pub mod restore {
        pub use image_cloud_node::admin::restore::DisasterRecoveryPlan as SoleMember;
        pub use image_cloud_node::deprecated::verify_backup as rehearse;
    }

    pub mod restore_error {
        pub use image_cloud_node::admin::restore_error::DisasterRecoveryError as SoleMemberError;
    }
}
