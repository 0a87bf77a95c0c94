//! The server's side of the fixed newstyle negotiation, sans-IO: bytes in, bytes and a verdict out.
//!
//! The state machine says how many bytes it wants next ([`Negotiation::wants`]), and the caller reads exactly as many.
//! So no byte of the transmission phase is ever read here, and the socket can be handed over without left-over bytes.
//! The state machine does no I/O and reads no clock. It asks [`Exports`] for the names, properties and node addresses
//! of exports, and whether a client may only read. It also reports a client that skips required TLS. Before a client
//! enters the transmission phase, the state machine returns [`NegotiationStatus::Admit`]. The caller then has the
//! client admitted, which may take a while, and passes the result to [`Negotiation::admitted`].
//!
//! Memory is bounded whatever the peer sends: an option's data is held only up to [`OPTION_BYTES_MAX`], longer data is
//! thrown away as it comes, up to [`OPTION_DRAIN_MAX`], and there are at most [`OPTIONS_MAX`] options in one
//! negotiation, and a few more for each snapshot that was listed.

use blkrepl_reactor::ClientSession;
use blkrepl_snapshots::PointId;
use blkrepl_tls::TlsError;
use thiserror::Error;

use crate::changes::BITMAPS_MAX;
use crate::context::{Contexts, MetaRequest};
use crate::export::{Applicant, ClientOrigin, ExportInfo, ExportRefusal, Exports, Grant, Replies, TlsPolicy};
use crate::proto::{self, be32, be64, parse_string};

/// Longest option data that is parsed, in bytes. This is enough for an export name of maximum length, together with two
/// metadata context queries of maximum length, or with all information requests.
pub const OPTION_BYTES_MAX: u32 = 16384;
/// Option data that is not parsed is read and discarded up to this length, so that the negotiation can continue. Longer
/// data closes the connection.
pub const OPTION_DRAIN_MAX: u32 = 1 << 20;
/// Most options in one negotiation. One more closes the connection.
pub const OPTIONS_MAX: u32 = 1024;
/// Further options that are allowed for each listed snapshot. `nbdinfo --list` asks about every export in turn.
const OPTIONS_PER_SNAPSHOT: usize = 4;

/// The input that the negotiation needs next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Want {
    /// Read exactly this many bytes, at most [`OPTION_BYTES_MAX`], and pass them to [`Negotiation::advance`] in one
    /// piece.
    Bytes(usize),
    /// Read and discard this many bytes, then call [`Negotiation::advance`] with an empty slice.
    Discard(u32),
}

/// What the caller must do after a step of the negotiation. `out` is the buffer to which the step appended its output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NegotiationStatus {
    /// Send `out`, then read what [`Negotiation::wants`] asks for.
    Continue,
    /// The client has chosen this export, and there is nothing to send yet. Decide on its admission, and pass the
    /// result to [`Negotiation::admitted`].
    Admit(ExportInfo),
    /// Send `out`, run the TLS handshake, and continue with [`Negotiation::wants`] inside TLS.
    StartTls,
    /// Send `out`. The negotiation has succeeded with these terms, and the client's next byte starts its first request.
    Transmission(Terms),
    /// Send `out`, then close the connection.
    Close(CloseReason),
}

/// The export and the protocol options that client and server have negotiated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Terms {
    /// The export.
    pub export: ExportInfo,
    /// The form of replies: simple, structured or extended. The extended form also changes the request header.
    pub replies: Replies,
    /// The metadata contexts that the client chose.
    pub contexts: Contexts,
    /// The client session that the connection belongs to, if the client named one.
    pub session: Option<ClientSession>,
}

/// Why a negotiation ended without an export.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum CloseReason {
    /// The client sent `NBD_OPT_ABORT`.
    #[error("the client ended the negotiation")]
    Aborted,
    /// The client set a flag that the server did not offer.
    #[error("client flags {0:#x} contain one that was not offered")]
    UnknownFlags(u32),
    /// An option did not begin with `IHAVEOPT`.
    #[error("an option begins with {0:#018x} instead of IHAVEOPT")]
    BadMagic(u64),
    /// The export that the client chose with `NBD_OPT_EXPORT_NAME` is refused. That option has no error reply, so the
    /// server must close the connection.
    #[error("export {name:?} refused: {refusal}")]
    ExportNameRefused {
        /// The name that the client asked for.
        name: String,
        /// Why the export is refused.
        refusal: ExportRefusal,
    },
    /// The data of `NBD_OPT_EXPORT_NAME` is not a name.
    #[error("the name in NBD_OPT_EXPORT_NAME is not a string of at most 4096 bytes")]
    ExportNameMalformed,
    /// The client sent `NBD_OPT_EXPORT_NAME` after it negotiated extended headers, which the specification forbids.
    #[error("NBD_OPT_EXPORT_NAME after extended headers were agreed to")]
    ExportNameExtended,
    /// The client sent `NBD_OPT_EXPORT_NAME` without starting TLS, although TLS is required.
    #[error("NBD_OPT_EXPORT_NAME without TLS, which is required")]
    ExportNameWithoutTls,
    /// A client without `NBD_FLAG_C_FIXED_NEWSTYLE` sent an option other than `NBD_OPT_EXPORT_NAME`. Such a client does
    /// not understand option replies.
    #[error("option {0} from a client that does not speak fixed newstyle")]
    NotFixedNewstyle(u32),
    /// An option's data is longer than [`OPTION_DRAIN_MAX`].
    #[error("option {option} with {len} bytes of data")]
    OptionTooLong {
        /// The option's number, `NBD_OPT_*`.
        option: u32,
        /// The length of the option's data in bytes.
        len: u32,
    },
    /// The client sent more than [`OPTIONS_MAX`] options.
    #[error("more than {OPTIONS_MAX} options in one negotiation")]
    TooManyOptions,
}

impl CloseReason {
    /// True if the client broke a rule of the protocol, as opposed to aborting or being refused.
    #[must_use]
    pub(crate) fn is_violation(&self) -> bool {
        !matches!(self, Self::Aborted | Self::ExportNameRefused { .. } | Self::ExportNameWithoutTls)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NegotiationState {
    ClientFlags,
    OptionHeader,
    OptionData { option: u32, len: u32 },
    OptionDiscard { option: u32, len: u32, reply: u32 },
    Admitting,
    Ended,
}

/// The TLS state of a connection during negotiation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Tls {
    Off,
    Offered,
    /// The client must start TLS, and has not done so yet. `offered`: false if the server lacks a certificate. `told`:
    /// a refusal has been reported to [`Exports::tls_failed`].
    Required {
        offered: bool,
        told: bool,
    },
    Active,
}

/// The server's state machine for the NBD negotiation of one connection.
#[derive(Clone, Debug)]
pub struct Negotiation {
    peer: ClientOrigin,
    tls: Tls,
    state: NegotiationState,
    admitting: Option<Entering>,
    fixed_newstyle: bool,
    no_zeroes: bool,
    replies: Replies,
    selection: Option<Selection>,
    session: Option<ClientSession>,
    tenure: Option<u64>,
    only_reads: bool,
    options: u32,
    /// The number of snapshots in the last list of exports.
    listed_snapshots: usize,
}

/// The export that the client has chosen, and with which option, kept while the client's admission is pending.
#[derive(Clone, Debug)]
struct Entering {
    info: ExportInfo,
    how: FinalOption,
}

/// The option with which the client enters the transmission phase.
#[derive(Clone, Debug)]
enum FinalOption {
    /// `NBD_OPT_EXPORT_NAME`, with the name as the client gave it.
    ExportName(String),
    /// `NBD_OPT_GO`, with its list of requested information types (`NBD_INFO_*`), two bytes each.
    Go(Vec<u8>),
}

/// The chosen metadata contexts, and the canonical name of the export that they were chosen for.
#[derive(Clone, Debug)]
struct Selection {
    export: String,
    contexts: Contexts,
    /// The points whose dirty bitmaps were chosen, in the order of their contexts' ids.
    since: Vec<PointId>,
}

impl Negotiation {
    /// Begins a negotiation with a client that comes from `peer`, and appends the server's greeting to `out`.
    #[must_use]
    pub fn new(peer: ClientOrigin, out: &mut Vec<u8>) -> Self {
        out.extend_from_slice(&proto::NBDMAGIC.to_be_bytes());
        out.extend_from_slice(&proto::IHAVEOPT.to_be_bytes());
        let flags = proto::NBD_FLAG_FIXED_NEWSTYLE | proto::NBD_FLAG_NO_ZEROES;
        out.extend_from_slice(&flags.to_be_bytes());
        Self {
            peer,
            tls: Tls::Off,
            state: NegotiationState::ClientFlags,
            admitting: None,
            fixed_newstyle: false,
            no_zeroes: false,
            replies: Replies::default(),
            selection: None,
            session: None,
            tenure: None,
            only_reads: false,
            options: 0,
            listed_snapshots: 0,
        }
    }

    /// Makes the negotiation offer or require TLS, as `policy` says.
    #[must_use]
    pub fn with_tls(self, policy: &TlsPolicy) -> Self {
        let tls = match (policy.identity.is_some(), policy.required) {
            (offered, true) => Tls::Required { offered, told: false },
            (true, false) => Tls::Offered,
            (false, false) => Tls::Off,
        };
        Self { tls, ..self }
    }

    /// What is to be read next. Meaningless (0 bytes) once the negotiation has ended, or waits for an admission.
    #[must_use]
    pub fn wants(&self) -> Want {
        match self.state {
            NegotiationState::ClientFlags => Want::Bytes(4),
            NegotiationState::OptionHeader => Want::Bytes(proto::OPTION_HEADER_LEN),
            NegotiationState::OptionData { len, .. } => Want::Bytes(len as usize),
            NegotiationState::OptionDiscard { len, .. } => Want::Discard(len),
            NegotiationState::Admitting | NegotiationState::Ended => Want::Bytes(0),
        }
    }

    /// Takes the bytes that [`Self::wants`] asked for, and appends what is to be sent to `out`.
    ///
    /// # Panics
    /// If `bytes` has another length than was wanted, if the negotiation has ended, or if it waits for a call of
    /// [`admitted`](Self::admitted).
    pub fn advance(&mut self, bytes: &[u8], exports: &dyn Exports, out: &mut Vec<u8>) -> NegotiationStatus {
        let expected = match self.wants() {
            Want::Bytes(len) => len,
            Want::Discard(_) => 0,
        };
        assert_eq!(bytes.len(), expected, "the caller of a negotiation reads exactly what is wanted");
        let progress = match self.state {
            NegotiationState::ClientFlags => self.on_client_flags(be32(bytes, 0)),
            NegotiationState::OptionHeader => self.on_option_header(bytes, exports, out),
            NegotiationState::OptionData { option, .. } => self.on_option(option, bytes, exports, out),
            NegotiationState::OptionDiscard { option, reply, .. } => {
                self.state = NegotiationState::OptionHeader;
                put_error(out, option, reply, refusal_text(reply));
                NegotiationStatus::Continue
            }
            NegotiationState::Admitting => {
                panic!("a negotiation that waits for an admission was given other input")
            }
            NegotiationState::Ended => panic!("a negotiation that has ended was given more input"),
        };
        self.enter_state(&progress);
        progress
    }

    /// What the client has told about itself so far, for the decision on its admission.
    #[must_use]
    pub fn applicant(&self) -> Applicant {
        let Self { peer, replies, session, tenure, only_reads, .. } = *self;
        Applicant { peer, replies, session, tenure, only_reads, key: None }
    }

    /// The older points whose dirty bitmaps the client has chosen for `export`, for the decision on its admission.
    #[must_use]
    pub fn since(&self, export: &ExportInfo) -> &[PointId] {
        self.chosen(export).map_or(&[], |chosen| chosen.since.as_slice())
    }

    fn chosen(&self, export: &ExportInfo) -> Option<&Selection> {
        self.selection.as_ref().filter(|chosen| chosen.export == export.name)
    }

    /// Takes the outcome of [`NegotiationStatus::Admit`] and appends what is to be sent to `out`.
    ///
    /// # Panics
    /// If no admission was asked for.
    pub fn admitted(&mut self, result: Result<Grant, ExportRefusal>, out: &mut Vec<u8>) -> NegotiationStatus {
        let mut entering =
            self.admitting.take().expect("an admission is answered once, after it was asked for");
        self.state = NegotiationState::OptionHeader;
        let result = result.map(|grant| entering.info.grant = grant);
        let progress = match (entering.how, result) {
            (FinalOption::Go(wanted), Ok(())) => {
                put_infos(out, proto::NBD_OPT_GO, &entering.info, self.replies, &wanted);
                put_reply(out, proto::NBD_OPT_GO, proto::NBD_REP_ACK, &[]);
                self.enter(entering.info)
            }
            (FinalOption::Go(_), Err(refusal)) => {
                put_refusal(out, proto::NBD_OPT_GO, &refusal);
                NegotiationStatus::Continue
            }
            (FinalOption::ExportName(_), Ok(())) => {
                self.put_export(&entering.info, out);
                self.enter(entering.info)
            }
            (FinalOption::ExportName(name), Err(refusal)) => {
                NegotiationStatus::Close(CloseReason::ExportNameRefused { name, refusal })
            }
        };
        self.enter_state(&progress);
        progress
    }

    fn enter_state(&mut self, progress: &NegotiationStatus) {
        match progress {
            NegotiationStatus::Continue | NegotiationStatus::StartTls => {}
            NegotiationStatus::Admit(_) => self.state = NegotiationState::Admitting,
            NegotiationStatus::Transmission(_) | NegotiationStatus::Close(_) => {
                self.state = NegotiationState::Ended
            }
        }
    }

    /// Asks for the admission of a client to an export.
    fn ask(&mut self, info: ExportInfo, how: FinalOption) -> NegotiationStatus {
        self.admitting = Some(Entering { info: info.clone(), how });
        NegotiationStatus::Admit(info)
    }

    fn on_client_flags(&mut self, flags: u32) -> NegotiationStatus {
        if flags & !(proto::NBD_FLAG_C_FIXED_NEWSTYLE | proto::NBD_FLAG_C_NO_ZEROES) != 0 {
            return NegotiationStatus::Close(CloseReason::UnknownFlags(flags));
        }
        self.fixed_newstyle = flags & proto::NBD_FLAG_C_FIXED_NEWSTYLE != 0;
        self.no_zeroes = flags & proto::NBD_FLAG_C_NO_ZEROES != 0;
        self.state = NegotiationState::OptionHeader;
        NegotiationStatus::Continue
    }

    fn on_option_header(
        &mut self,
        header: &[u8],
        exports: &dyn Exports,
        out: &mut Vec<u8>,
    ) -> NegotiationStatus {
        let magic = be64(header, 0);
        if magic != proto::IHAVEOPT {
            return NegotiationStatus::Close(CloseReason::BadMagic(magic));
        }
        let option = be32(header, 8);
        let len = be32(header, 12);
        self.options += 1;
        if self.options as usize > OPTIONS_MAX as usize + OPTIONS_PER_SNAPSHOT * self.listed_snapshots {
            return NegotiationStatus::Close(CloseReason::TooManyOptions);
        }
        if option != proto::NBD_OPT_EXPORT_NAME && !self.fixed_newstyle {
            return NegotiationStatus::Close(CloseReason::NotFixedNewstyle(option));
        }
        if len > OPTION_DRAIN_MAX {
            return NegotiationStatus::Close(CloseReason::OptionTooLong { option, len });
        }
        if let Some(progress) = self.on_tls(option, len, exports, out) {
            return progress;
        }
        let known = matches!(
            option,
            proto::NBD_OPT_EXPORT_NAME
                | proto::NBD_OPT_ABORT
                | proto::NBD_OPT_LIST
                | proto::NBD_OPT_INFO
                | proto::NBD_OPT_GO
                | proto::NBD_OPT_STRUCTURED_REPLY
                | proto::NBD_OPT_LIST_META_CONTEXT
                | proto::NBD_OPT_SET_META_CONTEXT
                | proto::NBD_OPT_EXTENDED_HEADERS
                | proto::NBD_OPT_BLKREPL_NODES
                | proto::NBD_OPT_BLKREPL_SESSION
                | proto::NBD_OPT_BLKREPL_TENURE
                | proto::NBD_OPT_BLKREPL_READER
        );
        if len == 0 {
            return if known {
                self.on_option(option, &[], exports, out)
            } else {
                put_error(out, option, proto::NBD_REP_ERR_UNSUP, refusal_text(proto::NBD_REP_ERR_UNSUP));
                NegotiationStatus::Continue
            };
        }
        if known && len <= OPTION_BYTES_MAX {
            self.state = NegotiationState::OptionData { option, len };
            return NegotiationStatus::Continue;
        }
        if option == proto::NBD_OPT_EXPORT_NAME {
            return NegotiationStatus::Close(CloseReason::ExportNameMalformed);
        }
        if option == proto::NBD_OPT_SET_META_CONTEXT {
            self.selection = None;
        }
        let reply = if known { proto::NBD_REP_ERR_TOO_BIG } else { proto::NBD_REP_ERR_UNSUP };
        self.state = NegotiationState::OptionDiscard { option, len, reply };
        NegotiationStatus::Continue
    }

    /// Answers `NBD_OPT_STARTTLS`, or refuses an option that requires TLS first. `None` for any other option.
    fn on_tls(
        &mut self,
        option: u32,
        len: u32,
        exports: &dyn Exports,
        out: &mut Vec<u8>,
    ) -> Option<NegotiationStatus> {
        let reply = match (option, self.tls) {
            (_, Tls::Off) | (proto::NBD_OPT_ABORT, _) => return None,
            (proto::NBD_OPT_STARTTLS, Tls::Required { offered: false, .. }) => return None,
            (proto::NBD_OPT_STARTTLS, tls) if tls == Tls::Active || len > 0 => proto::NBD_REP_ERR_INVALID,
            (proto::NBD_OPT_STARTTLS, _) => {
                put_reply(out, option, proto::NBD_REP_ACK, &[]);
                // Forget what was agreed before TLS: an attacker on the network may have injected it.
                let Self { peer, fixed_newstyle, no_zeroes, options, state, .. } = *self;
                let blank = Self::new(peer, &mut Vec::new());
                *self = Self { tls: Tls::Active, fixed_newstyle, no_zeroes, options, state, ..blank };
                return Some(NegotiationStatus::StartTls);
            }
            (_, Tls::Offered | Tls::Active) => return None,
            (_, Tls::Required { offered, told }) => {
                if !told {
                    exports.tls_failed(self.peer, &TlsError::NotTls);
                }
                self.tls = Tls::Required { offered, told: true };
                if option == proto::NBD_OPT_EXPORT_NAME {
                    return Some(NegotiationStatus::Close(CloseReason::ExportNameWithoutTls));
                }
                proto::NBD_REP_ERR_TLS_REQD
            }
        };
        if len == 0 {
            put_error(out, option, reply, refusal_text(reply));
        } else {
            self.state = NegotiationState::OptionDiscard { option, len, reply };
        }
        Some(NegotiationStatus::Continue)
    }

    fn on_option(
        &mut self,
        option: u32,
        data: &[u8],
        exports: &dyn Exports,
        out: &mut Vec<u8>,
    ) -> NegotiationStatus {
        self.state = NegotiationState::OptionHeader;
        match option {
            proto::NBD_OPT_EXPORT_NAME => self.on_export_name(data, exports),
            proto::NBD_OPT_ABORT => {
                // The specification asks the server to ignore any data of this option.
                put_reply(out, option, proto::NBD_REP_ACK, &[]);
                NegotiationStatus::Close(CloseReason::Aborted)
            }
            proto::NBD_OPT_LIST => {
                self.listed_snapshots = on_list(data, exports, out);
                NegotiationStatus::Continue
            }
            proto::NBD_OPT_STRUCTURED_REPLY => {
                self.on_structured_reply(data, out);
                NegotiationStatus::Continue
            }
            proto::NBD_OPT_LIST_META_CONTEXT => {
                self.on_list_contexts(data, exports, out);
                NegotiationStatus::Continue
            }
            proto::NBD_OPT_SET_META_CONTEXT => {
                self.on_set_contexts(data, exports, out);
                NegotiationStatus::Continue
            }
            proto::NBD_OPT_EXTENDED_HEADERS => {
                self.on_extended_headers(data, out);
                NegotiationStatus::Continue
            }
            proto::NBD_OPT_BLKREPL_NODES => {
                on_nodes(data, exports, out);
                NegotiationStatus::Continue
            }
            proto::NBD_OPT_BLKREPL_SESSION => {
                self.on_session(data, out);
                NegotiationStatus::Continue
            }
            proto::NBD_OPT_BLKREPL_TENURE => {
                self.on_tenure(data, out);
                NegotiationStatus::Continue
            }
            proto::NBD_OPT_BLKREPL_READER => {
                self.on_reader(data, out);
                NegotiationStatus::Continue
            }
            _ => self.on_info(option, data, exports, out),
        }
    }

    fn on_structured_reply(&mut self, data: &[u8], out: &mut Vec<u8>) {
        let option = proto::NBD_OPT_STRUCTURED_REPLY;
        if !data.is_empty() {
            put_error(out, option, proto::NBD_REP_ERR_INVALID, "NBD_OPT_STRUCTURED_REPLY carries no data");
        } else if self.replies == Replies::Extended {
            let text = "extended headers were agreed to, and their replies are more than structured ones";
            put_error(out, option, proto::NBD_REP_ERR_EXT_HEADER_REQD, text);
        } else {
            self.replies = Replies::Structured;
            put_reply(out, option, proto::NBD_REP_ACK, &[]);
        }
    }

    fn on_extended_headers(&mut self, data: &[u8], out: &mut Vec<u8>) {
        let option = proto::NBD_OPT_EXTENDED_HEADERS;
        if data.is_empty() {
            self.replies = Replies::Extended;
            put_reply(out, option, proto::NBD_REP_ACK, &[]);
        } else {
            put_error(out, option, proto::NBD_REP_ERR_INVALID, "NBD_OPT_EXTENDED_HEADERS carries no data");
        }
    }

    fn on_session(&mut self, data: &[u8], out: &mut Vec<u8>) {
        let option = proto::NBD_OPT_BLKREPL_SESSION;
        let parts = data.split_first_chunk::<16>().map(|(id, rest)| (*id, <[u8; 8]>::try_from(rest)));
        if let Some((id, Ok(generation))) = parts {
            let id = u128::from_be_bytes(id);
            let generation = u64::from_be_bytes(generation);
            self.session = Some(ClientSession { id, generation });
            put_reply(out, option, proto::NBD_REP_ACK, &[]);
        } else {
            let text = "a client session is named by 16 bytes, and 8 bytes are its generation";
            put_error(out, option, proto::NBD_REP_ERR_INVALID, text);
        }
    }

    fn on_tenure(&mut self, data: &[u8], out: &mut Vec<u8>) {
        let option = proto::NBD_OPT_BLKREPL_TENURE;
        if let Ok(tenure) = data.try_into() {
            self.tenure = Some(u64::from_be_bytes(tenure));
            put_reply(out, option, proto::NBD_REP_ACK, &[]);
        } else {
            put_error(out, option, proto::NBD_REP_ERR_INVALID, "this option takes a number of 8 bytes");
        }
    }

    fn on_reader(&mut self, data: &[u8], out: &mut Vec<u8>) {
        let option = proto::NBD_OPT_BLKREPL_READER;
        if data.is_empty() {
            self.only_reads = true;
            put_reply(out, option, proto::NBD_REP_ACK, &[]);
        } else {
            put_error(out, option, proto::NBD_REP_ERR_INVALID, "send this option without data");
        }
    }

    fn on_list_contexts(&self, data: &[u8], exports: &dyn Exports, out: &mut Vec<u8>) {
        let option = proto::NBD_OPT_LIST_META_CONTEXT;
        if let Some((info, request)) = self.meta_request(option, data, exports, out) {
            // The context id has no meaning in a list reply.
            request.listed(&info).names().iter().for_each(|(_, name)| put_context(out, option, 0, name));
            put_reply(out, option, proto::NBD_REP_ACK, &[]);
        }
    }

    fn on_set_contexts(&mut self, data: &[u8], exports: &dyn Exports, out: &mut Vec<u8>) {
        let option = proto::NBD_OPT_SET_META_CONTEXT;
        // This option cancels the previous selection, even if the option fails.
        self.selection = None;
        let Some((info, request)) = self.meta_request(option, data, exports, out) else { return };
        let selected = request.selected(&info);
        if selected.points.len() > BITMAPS_MAX {
            let text = format!("one connection may select at most {BITMAPS_MAX} dirty bitmaps");
            return put_error(out, option, proto::NBD_REP_ERR_TOO_BIG, &text);
        }
        selected.names().iter().for_each(|(id, name)| put_context(out, option, *id, name));
        put_reply(out, option, proto::NBD_REP_ACK, &[]);
        let since = selected.points.iter().map(|(_, id)| *id).collect();
        self.selection = Some(Selection { export: info.name.clone(), contexts: selected.contexts, since });
    }

    /// Parses an option that lists or selects metadata contexts, and looks up its export. On failure, appends the error
    /// reply and returns `None`.
    fn meta_request<'a>(
        &self,
        option: u32,
        data: &'a [u8],
        exports: &dyn Exports,
        out: &mut Vec<u8>,
    ) -> Option<(ExportInfo, MetaRequest<'a>)> {
        if self.replies == Replies::Simple {
            let text = "metadata contexts need structured replies or extended headers, which come first";
            put_error(out, option, proto::NBD_REP_ERR_INVALID, text);
            return None;
        }
        let Some(request) = MetaRequest::parse(data) else {
            let text =
                "the lengths in the option's data contradict each other, or a name or query is not a string";
            put_error(out, option, proto::NBD_REP_ERR_INVALID, text);
            return None;
        };
        match open(exports, request.name) {
            Ok(info) => Some((info, request)),
            Err(refusal) => {
                put_refusal(out, option, &refusal);
                None
            }
        }
    }

    fn on_export_name(&mut self, data: &[u8], exports: &dyn Exports) -> NegotiationStatus {
        if self.replies == Replies::Extended {
            return NegotiationStatus::Close(CloseReason::ExportNameExtended);
        }
        let Some(name) = parse_string(data) else {
            return NegotiationStatus::Close(CloseReason::ExportNameMalformed);
        };
        match open(exports, name) {
            Ok(info) => self.ask(info, FinalOption::ExportName(name.to_owned())),
            Err(refusal) => {
                NegotiationStatus::Close(CloseReason::ExportNameRefused { name: name.to_owned(), refusal })
            }
        }
    }

    /// Appends the answer to `NBD_OPT_EXPORT_NAME`: the export's size and transmission flags.
    fn put_export(&self, info: &ExportInfo, out: &mut Vec<u8>) {
        out.extend_from_slice(&info.size.to_be_bytes());
        out.extend_from_slice(&info.transmission_flags(self.replies).to_be_bytes());
        if !self.no_zeroes {
            out.extend_from_slice(&[0; proto::EXPORT_NAME_ZEROES]);
        }
    }

    /// Enters the transmission phase of an export, on the agreed terms.
    fn enter(&self, info: ExportInfo) -> NegotiationStatus {
        let contexts = self.chosen(&info).map_or(Contexts::NONE, |chosen| chosen.contexts);
        NegotiationStatus::Transmission(Terms {
            export: info,
            replies: self.replies,
            contexts,
            session: self.session,
        })
    }

    fn on_info(
        &mut self,
        option: u32,
        data: &[u8],
        exports: &dyn Exports,
        out: &mut Vec<u8>,
    ) -> NegotiationStatus {
        let Some(request) = InfoRequest::parse(data) else {
            let text = "the lengths in the option's data contradict each other, or the name is not a string";
            put_error(out, option, proto::NBD_REP_ERR_INVALID, text);
            return NegotiationStatus::Continue;
        };
        match open(exports, request.name) {
            Ok(info) if option == proto::NBD_OPT_GO => {
                return self.ask(info, FinalOption::Go(request.wanted.to_vec()));
            }
            Ok(mut info) => {
                if info.snapshot.is_none() {
                    info.grant.read_only = exports.only_reads(&info.name, self.applicant());
                }
                put_infos(out, option, &info, self.replies, request.wanted);
                put_reply(out, option, proto::NBD_REP_ACK, &[]);
            }
            Err(refusal) => put_refusal(out, option, &refusal),
        }
        NegotiationStatus::Continue
    }
}

/// Lists the volumes, and then their snapshots. Returns the number of snapshots.
fn on_list(data: &[u8], exports: &dyn Exports, out: &mut Vec<u8>) -> usize {
    if !data.is_empty() {
        put_error(out, proto::NBD_OPT_LIST, proto::NBD_REP_ERR_INVALID, "NBD_OPT_LIST carries no data");
        return 0;
    }
    let volumes = exports.list();
    let snapshots: Vec<String> = volumes.iter().flat_map(|volume| exports.snapshots(volume)).collect();
    for name in volumes.iter().chain(&snapshots) {
        put_server(out, proto::NBD_OPT_LIST, name, &[]);
    }
    put_reply(out, proto::NBD_OPT_LIST, proto::NBD_REP_ACK, &[]);
    snapshots.len()
}

fn on_nodes(data: &[u8], exports: &dyn Exports, out: &mut Vec<u8>) {
    let option = proto::NBD_OPT_BLKREPL_NODES;
    let Some(name) = parse_string(data) else {
        put_error(out, option, proto::NBD_REP_ERR_INVALID, "the option's data is not the name of a volume");
        return;
    };
    match exports.places(name) {
        Ok(places) => {
            for place in places {
                put_server(out, option, &place.address, &[u8::from(place.primary)]);
                if let Some(fallback) = &place.fallback {
                    put_server(out, option, fallback, &[proto::NODE_FALLBACK]);
                }
            }
            put_reply(out, option, proto::NBD_REP_ACK, &[]);
        }
        Err(refusal) => put_refusal(out, option, &refusal),
    }
}

/// Appends one entry of a list: a name, and details. A name that is too long for the protocol is left out, because no
/// client could ask for it.
fn put_server(out: &mut Vec<u8>, option: u32, name: &str, details: &[u8]) {
    let Some(len) = u32::try_from(name.len()).ok() else {
        return;
    };
    if name.len() > proto::STRING_BYTES_MAX {
        return;
    }
    put_reply(out, option, proto::NBD_REP_SERVER, &[&len.to_be_bytes(), name.as_bytes(), details].concat());
}

/// Appends the `NBD_REP_INFO` replies for an export. `wanted` lists the requested information types, two bytes each.
fn put_infos(out: &mut Vec<u8>, option: u32, info: &ExportInfo, replies: Replies, wanted: &[u8]) {
    let wants = |what: u16| wanted.as_chunks().0.contains(&what.to_be_bytes());
    let mut export = proto::NBD_INFO_EXPORT.to_be_bytes().to_vec();
    export.extend_from_slice(&info.size.to_be_bytes());
    export.extend_from_slice(&info.transmission_flags(replies).to_be_bytes());
    put_reply(out, option, proto::NBD_REP_INFO, &export);
    if wants(proto::NBD_INFO_NAME) {
        let body = [&proto::NBD_INFO_NAME.to_be_bytes(), info.name.as_bytes()].concat();
        put_reply(out, option, proto::NBD_REP_INFO, &body);
    }
    if wants(proto::NBD_INFO_DESCRIPTION) {
        let body = [&proto::NBD_INFO_DESCRIPTION.to_be_bytes(), info.description().as_bytes()].concat();
        put_reply(out, option, proto::NBD_REP_INFO, &body);
    }
    if let Some(lineage) = info.lineage
        && wants(proto::NBD_INFO_BLKREPL_LINEAGE)
    {
        let body = [&proto::NBD_INFO_BLKREPL_LINEAGE.to_be_bytes()[..], &lineage.to_be_bytes()].concat();
        put_reply(out, option, proto::NBD_REP_INFO, &body);
    }
    if let Some(tenure) = info.grant.tenure
        && wants(proto::NBD_INFO_BLKREPL_TENURE)
    {
        let body = [&proto::NBD_INFO_BLKREPL_TENURE.to_be_bytes()[..], &tenure.to_be_bytes()].concat();
        put_reply(out, option, proto::NBD_REP_INFO, &body);
    }
    if wants(proto::NBD_INFO_BLOCK_SIZE) {
        let mut body = proto::NBD_INFO_BLOCK_SIZE.to_be_bytes().to_vec();
        for size in [info.min_block, info.preferred_block, info.max_payload] {
            body.extend_from_slice(&size.to_be_bytes());
        }
        put_reply(out, option, proto::NBD_REP_INFO, &body);
    }
}

/// Looks up an export. The empty name means the node's only volume, and is refused if the node has none or several.
fn open(exports: &dyn Exports, name: &str) -> Result<ExportInfo, ExportRefusal> {
    if !name.is_empty() {
        return exports.open(name);
    }
    let mut names = exports.list();
    match (names.pop(), names.len()) {
        (Some(only), 0) => exports.open(&only),
        (None, _) => Err(ExportRefusal::Unknown("this node has no volume".into())),
        (Some(_), others) => Err(ExportRefusal::Unknown(format!(
            "no export name was given and this node has {} volumes; name one of them",
            others + 1
        ))),
    }
}

/// Data of `NBD_OPT_INFO` and `NBD_OPT_GO`.
struct InfoRequest<'a> {
    name: &'a str,
    /// The requested information types (`NBD_INFO_*`), two bytes each.
    wanted: &'a [u8],
}

impl<'a> InfoRequest<'a> {
    /// `None` if the lengths contradict each other or the name is not a string.
    fn parse(data: &'a [u8]) -> Option<Self> {
        let (name_len, rest) = data.split_first_chunk::<4>()?;
        let name_len = usize::try_from(u32::from_be_bytes(*name_len)).ok()?;
        let (name, rest) = rest.split_at_checked(name_len)?;
        let (count, wanted) = rest.split_first_chunk::<2>()?;
        if wanted.len() != usize::from(u16::from_be_bytes(*count)) * 2 {
            return None;
        }
        Some(Self { name: parse_string(name)?, wanted })
    }
}

fn refusal_text(reply: u32) -> &'static str {
    match reply {
        proto::NBD_REP_ERR_TOO_BIG => "the option's data is longer than any that this server understands",
        proto::NBD_REP_ERR_TLS_REQD => {
            "TLS is required; `blkrepl client add` on a node makes a client's certificate"
        }
        proto::NBD_REP_ERR_INVALID => "NBD_OPT_STARTTLS comes once, and carries no data",
        _ => "this server does not support the option",
    }
}

fn put_context(out: &mut Vec<u8>, option: u32, id: u32, name: &str) {
    let body = [&id.to_be_bytes(), name.as_bytes()].concat();
    put_reply(out, option, proto::NBD_REP_META_CONTEXT, &body);
}

fn put_refusal(out: &mut Vec<u8>, option: u32, refusal: &ExportRefusal) {
    let reply = match refusal {
        ExportRefusal::Unknown(_) => proto::NBD_REP_ERR_UNKNOWN,
        ExportRefusal::Policy(_) => proto::NBD_REP_ERR_POLICY,
        ExportRefusal::Tenure(_) => proto::NBD_REP_ERR_BLKREPL_TENURE,
        ExportRefusal::Shutdown => proto::NBD_REP_ERR_SHUTDOWN,
    };
    put_error(out, option, reply, &refusal.to_string());
}

fn put_error(out: &mut Vec<u8>, option: u32, reply: u32, text: &str) {
    let end = text.floor_char_boundary(proto::STRING_BYTES_MAX);
    put_reply(out, option, reply, &text.as_bytes()[..end]);
}

fn put_reply(out: &mut Vec<u8>, option: u32, reply: u32, data: &[u8]) {
    let len = u32::try_from(data.len()).expect("an option reply is made of strings of at most 4096 bytes");
    out.extend_from_slice(&proto::NBD_REP_MAGIC.to_be_bytes());
    out.extend_from_slice(&option.to_be_bytes());
    out.extend_from_slice(&reply.to_be_bytes());
    out.extend_from_slice(&len.to_be_bytes());
    out.extend_from_slice(data);
}
