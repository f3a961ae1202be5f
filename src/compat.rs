//! The module paths of earlier releases, as re-exports. `examples/paths.rs` imports every one of them.
//!
//! Add to this file only to preserve a released path. Items are listed by name, so that nothing becomes public by accident.

pub mod client {
    pub use image_cloud_client::{
        Answer, Attempt, AttemptError, CHANGE_SLACK, ClientCredentials, ClientError, ClientSettings, Cluster,
        Consistency, FailTarget, Job, LinkFaults, LookedUp, NodeAddress, NodeReport, Ownership, PlacedBy,
        RequestFailed, SealedFile, Signer, Value, Watch, Work, confirmed_coordinator,
    };
    pub use people::{audit, keys};

    pub mod calls {
        pub use image_cloud_client::api::{
            AttemptError, CHANGE_SLACK, ClientCredentials, ClientError, ClientSettings, Cluster, Consistency, Download,
            FailTarget, LinkFaults, Living, LookedUp, NodeAddress, NodeReport, Restarted, Signer, Value, VotersLeft,
            Watch, confirmed_coordinator, find_scheme, fresh_id, is_reached, node_runs_at,
        };
    }

    pub mod jobs {
        pub use image_cloud_client::jobs::{Answer, Attempt, Job, Ownership, PlacedBy, RequestFailed, Work};
    }

    pub mod observe {
        pub use image_cloud_client::observe::{
            Held, LogRow, LogTable, Look, NodeOverview, Observer, Overview, Upgrade,
        };

        pub mod sentences {
            pub use image_cloud_client::observe::describe::{
                how_elected, merit, nodes, occasion, told, who_leads, why_it_leads,
            };
        }
    }

    pub mod people {
        pub use image_cloud_client::sharing::{
            Glimpse, KeptCopy, LONGEST_NAME, Leased, LinkTo, MadeLink, Names, Newcomer, Opened, Output, OwnLink,
            PeopleError, Person, Prepared, ReadLetter, SealedFile, SentCopy, Sharing, ViewAnswer, Viewed,
            ViewedOffline, ask, glimpse_begins, join, keys_of, lock, may_register, register, view_offline,
        };

        pub mod albums {
            pub use image_cloud_client::sharing::albums::{Album, AlbumLink};
        }

        pub mod audit {
            pub use image_cloud_client::sharing::audit::{AuditFault, ReportedImage, ReportedImage as Told, verify};
        }

        pub mod keys {
            pub use image_cloud_client::keystore::{
                AskPassphrase, Identity, JournalEntry, JournalEntry as Journalled, KeptPicture, KeyStore, Lease,
                LeaseError, LeaseStore, OriginalHash, StoredLeases, StoredLeases as Leased, only_one,
            };
        }

        pub mod sink {
            pub use image_cloud_client::sharing::output_file::{
                Draft, Existing, Sink, SinkError, Temporary, fitting, is_directory, locked_name, name_finished,
                numbered,
            };
        }
    }
}

pub mod config {
    pub use image_cloud_base::config::{
        ClusterConfig, ConfigError, ConfiguredNode, DEFAULT_CONFIG, ElectionNumbers, FailureNumbers, HttpRules,
        HttpTls, JobNumbers, LimitNumbers, Origins, RecoveryNumbers, Setting, Settings, StrategyName, as_file,
        from_home, newest_level, parse_arguments, parse_as, with_build, with_home,
    };
    pub use image_cloud_base::fs::{create_directory, create_private_directory, sync_name};
    pub use image_cloud_base::terminal::terminal_width;

    pub mod secrets {
        pub use image_cloud_base::config::secrets::{
            ADMIN_TOKEN_FILE, AUTHORITY_FILE, AdminToken, Authority, CLUSTER_KEY_FILE, CertificateFault, ClusterKeys,
            Credentials, IdentityFile, JoinedCluster, KeyBytes, NODE_YEARS, NodeSecrets, OLD_KEYS_FILE, Passphrase,
            SECRET_BYTES, SecretDirectory, SecretsError, Validity, cluster_of_authority, has_authority_key, is_bundle,
            leave_no_core_dump, node_name, node_of_name, of_bundle, of_cluster_here, of_machine_at, of_one_machine,
            random, read_certificates, read_cluster_key, read_cluster_keys, read_secret, restore_copy,
            restore_copy as put_back,
        };

        pub mod bundles {
            pub use image_cloud_base::config::secrets::bundles::{
                Bundles, Occasion, make, new_token, operator, spread_keys,
            };
        }

        pub mod key_ring {
            pub use image_cloud_base::config::secrets::key_ring::{
                ClusterKeys, KeyRecord, KeyState, OLD_KEYS_FILE, Retirement, adopt, list, newer_than,
                read_cluster_keys, retire, rotate,
            };
        }
    }

    pub mod variables {
        pub use image_cloud_base::config::env::{LOG_LEVEL, NODE_ID, PEERS_JSON, PORT, Variables};
    }
}

pub mod core {

    pub mod blob_gc {
        pub use image_cloud_core::blob_gc::{
            Action, Collector, QUARANTINE_PERIOD, UPLOAD_GRACE_PERIOD, UnreferencedBlob,
        };
    }

    pub mod compaction {
        pub use image_cloud_core::compaction::{Compaction, Limits, Seen};
    }

    pub mod election {
        pub use image_cloud_core::election::{
            Effect, Election, FirstStart, Input, NativeElections, Nomination, Phase, RaftView, Rule, Settings, Strategy,
        };
    }

    pub mod failure {
        pub use image_cloud_core::failure_injection::{Effect, Failures, Input, Settings};
    }

    pub mod faults {
        pub use image_cloud_core::network_faults::{Direction, Faults, Verdict};
    }

    pub mod group_commit {
        pub use image_cloud_core::group_commit::GroupCommit;
    }

    pub mod jobs {
        pub use image_cloud_core::admission::{Admission, Busy, Counters, Done, Jobs, Phase, Settings};
    }

    pub mod ledger {
        pub use image_cloud_core::ledger::{
            ANSWERS_KEPT_MS, IDLE_MS, Kept, LeaderClock, Ledger, Letters, Links, MajorityClock, OpenLink, PAGE_LIMIT,
            Page, Resets, Withdrawals, WrittenLetter,
        };
    }

    pub mod liveness {
        pub use image_cloud_core::failure_detector::{Effect, Input, Liveness, ProbeOutcome, Settings};
    }

    pub mod membership {
        pub use image_cloud_base::protocol::membership::without_majority;
        pub use image_cloud_core::membership::{
            ChangeRefused, ChangeRefused as Refusal, InvalidRequest, Membership, Plan, Situation, ValidRequest, check,
            lost_majority, plan_admission, plan_removal,
        };

        pub mod admission {
            pub use image_cloud_core::membership::connection_policy::{
                CallerStatus, Confirmed, Here, Inadmissible, Kind, admit, is_shut_out,
            };
        }
    }

    pub mod placement {
        pub use image_cloud_core::placement::{Effect, Input, Placement, Settings};
    }

    pub mod presence {
        pub use image_cloud_core::presence::{PRESENT, Presence, Seen};
    }

    pub mod recovery {
        pub use image_cloud_core::recovery::{Effect, Input, Recovery, Settings};
    }

    pub mod redirect {
        pub use image_cloud_core::redirect::LeaderKnowledge;
    }
}

pub mod daemon {
    pub use image_cloud_node::daemon::{
        NodeOptions, home_addresses, init_logging, is_rust_log_set, run, set_log_level,
    };

    pub mod raft_logs {
        pub use image_cloud_node::daemon::log_position::RaftLogs;
    }
}

pub mod demo {

    pub mod afterwards {
        pub use image_cloud_demo::keep_running::keep_running;
    }

    pub mod checker {
        pub use image_cloud_demo::response_check::ImageChecker;
    }

    pub mod clients {
        pub use image_cloud_demo::clients::{
            Client, Counters, IN_FLIGHT_PER_CLIENT, Load, Model, NOT_SENT_AFTER, SendAll, Service,
        };
    }

    pub mod cluster {
        pub use image_cloud_demo::cluster::{
            ClusterError, ClusterPlan, Echo, NODE_ARGUMENT, OwnCluster, SharedCluster, run_as_node,
        };
    }

    pub mod compare {
        pub use image_cloud_demo::compare::{Arguments, Run, read, run, table};
    }

    pub mod driver {
        pub use image_cloud_demo::driver::{Driver, LOOK_EVERY, observation, perform, watch_nodes};
    }

    pub mod interrupt {
        pub use image_cloud_demo::interrupt::{Interrupt, Signals, listen};
    }

    pub mod lesson {
        pub use image_cloud_demo::lesson::{Arguments, run};
    }

    pub mod load {
        pub use image_cloud_demo::load::{LoadResult, LoadResult as Loaded, load};
    }

    pub mod machine {
        pub use image_cloud_demo::host_info::{OwnUsage, host};
    }

    pub mod observer {
        pub use image_cloud_demo::observer::{Observer, Snapshot, narrate};
    }

    pub mod options {
        pub use image_cloud_demo::options::{Arguments, Command, FailureMode, Options, Target, UsageError};
    }

    pub mod outages {
        pub use image_cloud_demo::outages::{
            AnswerTimes, Election, Failure, Loss, Recovery, Silence, elections, failures, seconds_since,
        };
    }

    pub mod page {
        pub use image_cloud_demo::dashboard::open;
    }

    pub mod periods {
        pub use image_cloud_demo::failure_impact::{Period, Writes, periods};
    }

    pub mod pictures {
        pub use image_cloud_demo::images::{OwnPictures, Picture, PictureError, load, make};
    }

    pub mod plan {
        pub use image_cloud_demo::request_plan::{Plan, Planned, WorkMix};
    }

    pub mod preparation {
        pub use image_cloud_demo::setup::{Prepared, Refusal, prepare};
    }

    pub mod progress {
        pub use image_cloud_demo::progress::{Bar, MovingRate, Progress};
    }

    pub mod record {
        pub use image_cloud_demo::record::{AttemptRecord, Kind, Outcome, Record, Refused};
    }

    pub mod replicas {
        pub use image_cloud_demo::replica_check::until_equal;
    }

    pub mod report {
        pub use image_cloud_demo::report::{
            Attempts, Host, LoadBalancing, NodeRow, PictureRow, Report, ReportInputs, ReportInputs as Surroundings,
            Run, SCHEMA_VERSION, ThresholdRow, Tool, Totals, Usage, Verification,
        };

        pub mod hdr {
            pub use image_cloud_demo::report::hdr::{hgrm, hlog};
        }

        pub mod html {
            pub use image_cloud_demo::report::html::{escape, html};
        }

        pub mod json {
            pub use image_cloud_demo::report::json::json;
        }

        pub mod short {
            pub use image_cloud_demo::report::summary::last_screen;
        }

        pub mod story {
            pub use image_cloud_demo::report::narrative::{FIGURES, figures, name, sentences, time};
        }

        pub mod svg {
            pub use image_cloud_demo::report::svg::{STYLE, chart, escape, node_colour, picture};
        }

        pub mod text {
            pub use image_cloud_demo::report::text::{
                body, election, figure, grouped, header, moment, page, plural, rights_in_short, share, value, wrapped,
            };
            pub use image_cloud_demo::terminal::{Colour, Style, paint};
        }
    }

    pub mod run {
        pub use image_cloud_demo::run::main;
    }

    pub mod run_directory {
        pub use image_cloud_demo::run_directory::{FILES, create, run_id, update_latest_link, write};
    }

    pub mod scenario {
        pub use image_cloud_demo::failure_scenario::{
            Command, Ending, LONGEST, Observation, RandomFailures, SHORTEST, Scenario, Settings,
        };
    }

    pub mod share {
        pub use image_cloud_demo::share::{Answered, LANES, Next, Share, ToCheck};

        pub mod plan {
            pub use image_cloud_demo::share::plan::{SharePlan, Shelf};
        }

        pub mod proof {
            pub use image_cloud_demo::share::reconcile::{Account, Asked, RightsProof};
        }
    }

    pub mod statistics {
        pub use image_cloud_demo::statistics::{
            Decisions, Distribution, Latencies, LatencyMs, Metrics, Second, Statistics,
        };
    }

    pub mod terminal {
        pub use image_cloud_demo::terminal::{Colour, Style, colour, columns, is_watched, paint, print};
    }

    pub mod threshold {
        pub use image_cloud_demo::threshold::{Comparison, LatencyFigure, Metric, Threshold};
    }

    pub mod tour {
        pub use image_cloud_demo::tour::{Arguments, run};
    }

    pub mod verify {
        pub use image_cloud_demo::verifier::{Check, Checker, Findings, Queue, Verify, Workers, same_bytes, start};
    }

    pub mod writes {
        pub use image_cloud_demo::write_probe::{Write, Writer};
    }
}

pub mod http {
    pub use image_cloud_node::http::{
        Access, Certificate, Door, Sending, Server, ServerSettings, Standby, TokenFile, openapi_json, serve,
        serve_links, server_config, stand_by,
    };
    pub use image_cloud_node::jobs::{JobOrder, Reservation};
    pub use image_cloud_node::services::backup::Backup;
    pub use image_cloud_node::services::{Authenticated, Claim, Found, Limits, Question, SignedHeader, WhichUsers};
}

pub mod id {
    pub use image_cloud_base::id::{
        ClusterId, ImageId, ImageNonce, Incarnation, KeyId, Load, LogPosition, MemberId, NodeId, RequestId, Term,
        UserId, UserKeyId,
    };
}

pub mod identity {
    pub use image_cloud_base::identity::{
        Authorization, AuthorizationError, ClusterReader, LinkSecret, Released, SCHEME, SIGNATURE_BYTES, SealedFor,
        SecondKey, Signature, SignedRequest, UserSecret, open, seal,
    };
}

pub mod image {
    pub use image_cloud_image::label::label;
    pub use image_cloud_image::probe::probe;
    pub use image_cloud_image::resize::smaller;
    pub use image_cloud_image::seal::seal;
    pub use image_cloud_image::unseal::unseal;
    pub use image_cloud_image::{
        Capacity, ClusterId, ClusterKey, Cover, DataKey, Format, Header, ImageError, ImageNonce, Inspection, KeyId,
        KeyRing, Limits, Preview, Probe, PublicPart, Scratch, SealKeys, SealOptions, Task, Task as Work, Terms,
        Unsealed, UserId, Wrap, begins_locked, capacity, check_whole, damage, decoded_bytes, decrypt_image,
        encrypt_image, header_of, inspect, preview, read_label, safe_file_name, seal_under, sealing_bytes,
        unseal_under, unseal_with,
    };

    pub mod cover {
        pub use image_cloud_image::cover::Cover;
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
        pub use image_cloud_image::format::Format;
    }

    pub mod header {
        pub use image_cloud_image::header::{
            DataKey, Header, LONGEST_NAME, MOST_RIGHTS, PublicPart, Terms, VERSION, Wrap,
        };
    }

    pub mod keys {
        pub use image_cloud_image::keys::{ClusterId, ClusterKey, ImageNonce, KeyId, KeyRing, UserId};
    }

    pub mod label {
        pub use image_cloud_image::label::{Capacity, capacity, decoded_bytes, label, read_label};
    }

    pub mod limits {
        pub use image_cloud_image::limits::Limits;
    }

    pub mod lsb {
        pub use image_cloud_image::lsb::{DATA_AREA, extract_bits, read_nibbles, write_nibbles};
    }

    pub mod photograph {
        pub use image_cloud_image::synthetic_photo::{EncodingError, Photograph, photographs};
    }

    pub mod probe {
        pub use image_cloud_image::probe::{Probe, damage, probe};
    }

    pub mod scratch {
        pub use image_cloud_image::buffer_pool::Scratch;
    }

    pub mod seal {
        pub use image_cloud_image::seal::{
            SealKeys, SealOptions, file_name, seal, seal_under, sealing_bytes, without_cover,
        };
    }

    pub mod smaller {
        pub use image_cloud_image::resize::{Preview, SIDE, preview, smaller};
    }

    pub mod unseal {
        pub use image_cloud_image::unseal::{
            Inspection, Unsealed, begins_locked, check_whole, header_of, inspect, unseal, unseal_under, unseal_with,
        };
    }
}

pub mod node {
    pub use super::upkeep::{data_dir, init, key_command, reset};
    pub use image_cloud_node::actor::{
        ElectionArrived, HeartbeatArrived, NodeActor, Parts, PeerClosed, StatusAsked, StopCommanded, SyncAsked,
    };
    pub use image_cloud_node::admin::NodeError;
    pub use image_cloud_node::daemon::{NodeOptions, init_logging, is_rust_log_set, run};
    pub use image_cloud_node::jobs::{Desk, JobOrder, Reservation, Tools, start_workers};
    pub use image_cloud_node::services::{
        Arriving, Authenticated, Claim, Found, HELD_REQUEST_PERMITS, KeptPictures, KeptStore, LedgerAccess, Limits,
        LinkPlace, MembershipService, Need, Node, Question, RightsDesk, SignedHeader, Turn, WhichUsers, refused,
        warnings,
    };
    pub use image_cloud_node::state::quorum::{NO_QUORUM_AFTER, lost_majority};
    pub use image_cloud_node::state::{Keys, LOOK_EVERY, Shared};

    pub mod backup {
        pub use image_cloud_node::services::backup::{Backup, make};
    }

    pub mod cores {
        pub use image_cloud_node::actor::node_core::{CoreInput, Cores, Effect, Measured, Peers, Settings};
    }

    pub mod home_network {
        pub use image_cloud_node::transport::lan_addresses::addresses;
    }

    pub mod logs {
        pub use image_cloud_node::daemon::log_position::RaftLogs;
    }

    pub mod resources {
        pub use image_cloud_node::actor::process_stats::{Usage, usage};
    }

    pub mod sole_member {
        pub use image_cloud_node::admin::restore::SoleMember;
    }

    pub mod sole_member_error {
        pub use image_cloud_node::admin::restore_error::SoleMemberError;
    }
}

pub mod pages {
    pub use image_cloud_client::web::{Files, Page};

    pub mod gallery {
        pub use image_cloud_client::web::gallery::Gallery;
    }

    pub mod live {
        pub use image_cloud_client::web::dashboard::{LiveError, LivePage, PORT, open, open_recorded, told_of};

        pub mod answers {
            pub use image_cloud_client::web::dashboard::request_stats::Answers;
        }

        pub mod board {
            pub use image_cloud_client::web::dashboard::lesson_panel::{Board, END, Shown};
        }

        pub mod buttons {
            pub use image_cloud_client::web::dashboard::actions::{Buttons, Kill, Outcome, Press, What};
        }

        pub mod frame {
            pub use image_cloud_client::web::dashboard::frame::{
                Figures, Frame, Kind, LinkShown, NodeShown, Scene, Seen, Verdict,
            };
        }

        pub mod recent {
            pub use image_cloud_client::web::dashboard::history::{News, Recent, Sentence, Sentence as Told};
        }

        pub mod recorded {
            pub use image_cloud_client::web::dashboard::replay::{Recorded, Report, RunError, play};
        }

        pub mod watch {
            pub use image_cloud_client::web::dashboard::poller::Watch;
        }
    }
}

pub mod peers {
    pub use image_cloud_client::p2p::{Connections, HandOut, Offered, PeerError, Progress, fetch};

    pub mod tls {
        pub use image_cloud_client::p2p::tls::{answering, calling};
    }
}

pub mod protocol {

    pub mod address {
        pub use image_cloud_base::protocol::address::{Address, AddressError};
    }

    pub mod backup {
        pub use image_cloud_base::protocol::backup::{
            Amount, BACKUP_LIMIT_BYTES, BackupError, Check, Description, FormerMember, read, write,
        };

        pub mod route {
            pub use image_cloud_base::protocol::backup::route::BACKUP;
        }
    }

    pub mod cause {
        pub use image_cloud_base::protocol::election_cause::Cause;
    }

    pub mod codec {
        pub use image_cloud_base::protocol::codec::{
            CodecError, LIMIT_BYTES, SNAPSHOT_LIMIT_BYTES, decode, decode_snapshot, encode, encode_into,
            encode_snapshot, hash, write,
        };
    }

    pub mod election {
        pub use image_cloud_base::protocol::election::{
            Campaign, Cause, ElectionMessage, ElectionResult, Finding, Heartbeat, RoundId, Standing,
        };
    }

    pub mod event {
        pub use image_cloud_base::protocol::event::{Event, EventKind};
    }

    pub mod fault {
        pub use image_cloud_base::protocol::network_faults::{FaultError, LinkFault, in_words, sides};
    }

    pub mod frame {
        pub use image_cloud_base::protocol::frame::{
            ForeignProtocol, HELLO_LIMIT_BYTES, Hello, Lane, MAGIC, NodeFrame, Opaque, OtherLevel, PREAMBLE_BYTES,
            Purpose, Refusal, Welcome, level_of, preamble, time_on_the_way,
        };
    }

    pub mod invitation {
        pub use image_cloud_base::protocol::invitation::{
            BEGINNING, Fingerprint, InvitationLine, NoInvitation, SECRET_BYTES, secret_text,
        };
    }

    pub mod job {
        pub use image_cloud_base::protocol::job::{
            Announcement, EncryptionRequest, EncryptionResponse, Label, Operation, SealForm,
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
            FileHash, KeptFile, KeptOffer, KeptRequest, KeptResponse, PIECE_BYTES,
        };

        pub mod route {
            pub use image_cloud_base::protocol::blobs::route::KEPT;
        }
    }

    pub mod known {
        pub use image_cloud_base::protocol::forward_compat::{if_known, known_items};
    }

    pub mod kv {
        pub use image_cloud_base::protocol::kv::{
            BESIDE_VALUE_BYTES, Batch, BatchOperation, Bulk, BulkAnswer, BulkAnswers, BulkRequest, Changed, Item,
            KEY_LIMIT_BYTES, Listed, MOST_KEY_BYTES, MOST_VALUE_BYTES, OPERATIONS_LIMIT, StateHash, VALUE_LIMIT_BYTES,
            Written, text_of, text_or_base64,
        };

        pub mod route {
            pub use image_cloud_base::protocol::kv::route::{
                BULK, COMMIT, CREATE_REVISION, EXPIRES, HASH, KEY, KV, MOD_REVISION, REVISION, VERSION, WATCH, key_of,
                of_key,
            };
        }
    }

    pub mod ledger {
        pub use image_cloud_base::protocol::ledger::{
            Answer, Caller, Change, Done, Expectation, KeyValue, KvOperation, KvResult, Refused, RefusedWhy, Request,
            Stamp, Write,
        };
    }

    pub mod letters {
        pub use image_cloud_base::protocol::inbox::{
            FileHash, KEPT_MS, LETTERS_LIMIT, Letter, LetterAction, LetterAnswer, LetterCommand, LetterDone,
            LetterRequest, LetterState, Letters, MOST_ADDRESSES, Matter, NewLetter, OPEN_OFFERS, OPEN_REQUESTS,
            PRESENT_MS, Presence, WAITING_MS,
        };

        pub mod route {
            pub use image_cloud_base::protocol::inbox::route::{JOINT, LETTERS};
        }
    }

    pub mod level {
        pub use image_cloud_base::protocol::cluster_version::Level;
    }

    pub mod links {
        pub use image_cloud_base::protocol::share_links::{
            LIST_PURPOSE, LONGEST_MS, LinkAction, LinkCommand, LinkLook, LinkMade, LinkRequest, LinkView,
            LinkViewRequest, LinkedPicture, Links, MOST_PICTURES, NewLink, OPEN_LINKS, PictureLink, TOKEN_PURPOSE,
            VIEW_MS, link_id,
        };

        pub mod route {
            pub use image_cloud_base::protocol::share_links::route::LINKS;
        }
    }

    pub mod log {
        pub use image_cloud_base::protocol::log_tail::{ENTRIES_LIMIT, LogEnd, LogEntry};
    }

    pub mod membership {
        pub use image_cloud_base::protocol::membership::{
            Change, ChangeRequest, Changed, Introduction, LONGEST_WAIT_MS, MEMBERS_LIMIT, MemberRole, MemberStatus,
            Members, NEARLY_CAUGHT_UP, PEER_PORT_DISTANCE, Place, WAIT_MS, majority, warning_of_size,
        };

        pub mod route {
            pub use image_cloud_base::protocol::membership::route::MEMBERS;
        }
    }

    pub mod problem {
        pub use image_cloud_base::protocol::problem::{Problem, ProblemCode};
    }

    pub mod refused {
        pub use image_cloud_base::protocol::ledger_error::{LetterState, MOST_RIGHTS, MOST_VIEWS, RefusedWhy};
    }

    pub mod rights {
        pub use image_cloud_base::protocol::rights::{
            AuditEntry, ImageAction, ImageCommand, ImageDone, ImageRecord, Link, MOST_RIGHTS, MOST_VIEWS, Right,
            WrapTerms, check_rights, first_link,
        };
    }

    pub mod sharing {
        pub use image_cloud_base::protocol::sharing::{
            ClusterIdentity, HeaderAnswer, HeaderRequest, Images, Invitation, InvitationRequest, Look, LookRequest,
            OwnedImage, OwnersLook, Registration, RightsAnswer, RightsRequest, Rotation, UserChanged, Users,
            parse_rights,
        };

        pub mod route {
            pub use image_cloud_base::protocol::sharing::route::{
                HEADER, IDENTITY, IMAGES, INVITATIONS, KEYS, LOOK, RIGHTS, USER, USERS,
            };
        }
    }

    pub mod status {
        pub use image_cloud_base::protocol::status::{
            Leadership, NodeState, NodeStatus, OldCopy, PeerStatus, RaftRole, Resources, StandbyAnswer, Upgraded,
            Warning, WarningAbout, WrongClock,
        };
    }

    pub mod sync {
        pub use image_cloud_base::protocol::state_sync::{
            END_OF_FAILURE, FailCommand, PlacementEntry, StateSync, StateSyncResponse,
        };
    }

    pub mod typed {
        pub use image_cloud_base::units::parse::{duration, milliseconds, whole};
    }

    pub mod user {
        pub use image_cloud_base::protocol::user::{
            Admission, BodyHash, Date, InvitationId, NAME_LIMIT, PublicKey, SIGNED_WITHIN_MS, Signed, User,
            UserCommand, UserKeys, check_name, reader,
        };
    }

    pub mod words {
        pub use image_cloud_base::units::format::{count, duration, listed, size};
    }
}

pub mod raft {
    pub use image_cloud_node::raft::{
        Applied, CampaignError, Command, Forgotten, HandOverError, HashError, MembershipError, Outcome, ProposeError,
        RaftError, RaftNode, RaftSettings, RaftTransport, Replica, TransportError, Written, reserved,
    };

    pub mod error {
        pub use image_cloud_node::raft::error::{CampaignError, HandOverError, HashError, ProposeError, RaftError};
    }

    pub mod forward {}

    pub mod group {
        pub use image_cloud_node::raft::group::{ANSWER_LIMIT, ANSWER_WAIT, ELECTION_WAIT, Group, no_answer_in_time};
    }

    pub mod log_end {
        pub use image_cloud_node::raft::log_tail::of_directory;
    }

    pub mod log_store {
        pub use image_cloud_node::raft::log_store::{LogFiles, LogStore, SEGMENT_BYTES, read_files};
    }

    pub mod machine {
        pub use image_cloud_node::raft::state_machine::{Applied, Machine};
    }

    pub mod messages {
        pub use image_cloud_node::raft::messages::{
            Append, Appended, AskForVote, Chunk, Envelope, NotTransferred, Request, Response, Transfer, Voted,
        };
    }

    pub mod snapshot {
        pub use image_cloud_node::raft::snapshot::{FileSnapshots, SnapshotStore, StoredSnapshot};
    }

    pub mod state {
        pub use image_cloud_node::raft::state::{ELECTIONS_LIMIT, REMOVED_LIMIT, State};
    }

    pub mod sync_clock {
        pub use image_cloud_node::raft::stall_timer::WaitClock as SyncClock;
    }

    pub mod types {
        pub use image_cloud_node::raft::types::{
            Command, CommittedTerm, Entry, LeaderId, LogId, Outcome, Payload, Snapshot, SnapshotMeta, StoredMembership,
            Tokio, Types, Vote, position,
        };
    }

    pub mod wait_clock {
        pub use image_cloud_node::raft::stall_timer::WaitClock;
    }
}

pub mod runner {
    pub use image_cloud_client::runner::{
        BoundedFile, Chosen, Inputs, Log, Plan, Processes, Runner, RunnerError, Say, free_place, listens,
    };

    pub mod control {
        pub use image_cloud_client::runner::control_socket::{Control, Request, ask, ended};
    }
}

pub mod scheduling {
    pub use image_cloud_base::scheduling::{bulk, bulk_in_the_background};
}

pub mod signals {
    pub use image_cloud_base::signals::{Interrupt, StopSignals};
}

pub mod time {
    pub use image_cloud_base::time::{Moment, local_date, local_moment, local_time_of_day, now, unix_millis, utc_date};
}

pub mod transport {
    pub use image_cloud_node::transport::{
        CONNECT_TIMEOUT, CallError, DialError, Faults, Gate, LinkSettings, Links, NodeTls, OwnStatus, probe,
    };

    pub mod dial {
        pub use image_cloud_node::transport::dial::{Connection, DialError, Target, dial, probe};
    }

    pub mod faults {
        pub use image_cloud_node::transport::faults::{Faults, Outlet};
    }

    pub mod gate {
        pub use image_cloud_node::transport::failure_gate::Gate;
    }

    pub mod listener {
        pub use image_cloud_node::transport::listener::{Inbound, ListenerSettings, serve};
    }

    pub mod logs {
        pub use image_cloud_node::transport::log_position::Logs;
    }

    pub mod names {
        pub use image_cloud_node::transport::dns::{NoAddress, look_up, resolve, unanswered};
    }

    pub mod tls {
        pub use image_cloud_node::transport::tls::{Accepted, HandshakeError, NodeTls, PeerStream, Refused, TlsFault};
    }

    pub mod wire {
        pub use image_cloud_node::transport::framing::{
            FRAME_TIMEOUT, FrameReader, WireError, encode_frame, write_within,
        };
    }
}

pub mod upkeep {
    pub use image_cloud_node::admin::NodeError;

    pub mod data_dir {
        pub use image_cloud_node::admin::data_dir::{DataDir, DataDirError};
    }

    pub mod init {
        pub use image_cloud_node::admin::init::{add, init};
    }

    pub mod key_command {
        pub use image_cloud_node::admin::key_command::{KeyPlace, list, new_token, retire, rotate};
    }

    pub mod reset {
        pub use image_cloud_node::admin::reset::{reset, reset_all};
    }

    pub mod restore {
        pub use image_cloud_node::admin::restore::{SoleMember, rehearse};
    }

    pub mod restore_error {
        pub use image_cloud_node::admin::restore_error::SoleMemberError;
    }
}
