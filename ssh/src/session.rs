//! The russh handler for one connection. It runs on the connection's task, so it must not block and leaves
//! slow work to a task per channel. The exceptions are authentication, which precedes all channels, and
//! [`Session::forward`].

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use atoll_api::channel::{ChannelOpen, ChannelProgram, PtyRequest, PtySize};
use atoll_api::ids::SandboxId;
use russh::server::{Auth, ChannelOpenHandle, Handle, Msg, PublicKeyOffer, Response, VerifiedPublicKey};
use russh::{Channel, ChannelId, ChannelWriteHalf, Error, MethodKind, MethodSet, Pty, Sig};
use russh::{keys::Certificate, server};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{Instrument, debug, info};

use crate::access::{Access, Services};
use crate::config::SshLimits;
use crate::forward::{self, Destination};
use crate::input::Input;
use crate::pending_channels::{ChannelKind, ChannelState};
use crate::program::{self, ClientEnd};
use crate::refusal::Refusal;
use crate::reverse::{Agent, Connection, Forwarded, Forwards};

const ENV_NAMES_MAX: usize = 64;
const ENV_BYTES_MAX: usize = 16 * 1024;
const KEY_ID_CHARS_LOGGED: usize = 100;
const TERM_BYTES_MAX: usize = 64;
/// How long to keep delivering buffered input after the client closes a forwarded channel.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct Session {
    services: Services,
    refusal_delay: Duration,
    forwards_max: usize,
    login: Login,
    /// Notified once authentication succeeds.
    logged_in: Option<oneshot::Sender<Arc<Access>>>,
    /// The message for a client whose login was just rejected.
    refusal: Option<String>,
    channels: HashMap<ChannelId, ChannelSlot>,
    forwards: Forwards,
    agent: Arc<Agent>,
    connection: Arc<Connection>,
}

enum Login {
    Anonymous,
    /// The user name grants access to a sandbox.
    Authenticated {
        user: String,
        access: Arc<Access>,
    },
}

struct ChannelSlot {
    input: Arc<Input>,
    stage: Stage,
    /// Cancelled when the client closes the channel or the channel's task finishes.
    ended: CancellationToken,
    /// `None` if the channel's task holds the permit.
    permit: Option<OwnedSemaphorePermit>,
}

impl ChannelSlot {
    /// Spawns the channel's task. It holds the permit until it finishes, which may be after the client closes
    /// the channel.
    fn spawn(&mut self, tasks: &TaskTracker, work: impl Future<Output = ()> + Send + 'static) {
        let (ended, permit) = (self.ended.clone(), self.permit.take());
        let done = ended.clone().drop_guard();
        let task = async move {
            let _held = (permit, done);
            ended.run_until_cancelled(work).await;
        };
        tasks.spawn(task.in_current_span());
    }
}

enum Stage {
    /// A session channel that has not requested a program yet.
    Preparing(Preparation),
    Running,
}

struct Preparation {
    output: ChannelWriteHalf<Msg>,
    env: BTreeMap<String, String>,
    env_bytes: usize,
    pty: Option<PtyRequest>,
    wants_agent: bool,
}

impl Session {
    pub(crate) fn new(
        services: Services,
        limits: &SshLimits,
        logged_in: oneshot::Sender<Arc<Access>>,
        connection: Arc<Connection>,
    ) -> Session {
        Session {
            services,
            refusal_delay: Duration::from_millis(limits.refusal_delay_ms),
            forwards_max: limits.forwards_per_connection_max,
            login: Login::Anonymous,
            logged_in: Some(logged_in),
            refusal: None,
            channels: HashMap::new(),
            forwards: Forwards::default(),
            agent: Arc::new(Agent::new(connection.clone())),
            connection,
        }
    }

    /// Handles all authentication methods. A token as the user name is a complete credential, while a sandbox
    /// ID requires a certificate.
    async fn authenticate(&mut self, name: &str, certificate: Option<&Certificate>) -> Auth {
        let started = Instant::now();
        let result = match (name.parse::<SandboxId>(), certificate) {
            (Ok(sandbox_id), Some(presented)) => {
                Access::from_certificate(self.services.clone(), sandbox_id, presented).await
            }
            (Ok(_), None) => Err(Refusal::WrongCertificate),
            (Err(_), _) if matches!(&self.login, Login::Authenticated { user, .. } if user == name) => {
                return Auth::Accept;
            }
            (Err(_), _) => Access::from_token(self.services.clone(), name).await,
        };
        match result {
            Ok(access) => {
                self.login = Login::Authenticated { user: name.to_owned(), access: Arc::new(access) };
                Auth::Accept
            }
            // Let the client try its next key.
            Err(Refusal::WrongCertificate) => {
                let keys_only = MethodSet::from(&[MethodKind::PublicKey][..]);
                Auth::Reject { proceed_with_methods: Some(keys_only), partial_success: false }
            }
            Err(refusal) => {
                info!(%refusal, "login refused");
                self.login = Login::Anonymous;
                self.refusal = Some(refusal.to_string());
                tokio::time::sleep_until(started + self.refusal_delay).await;
                Auth::reject()
            }
        }
    }

    fn access(&self) -> Result<Arc<Access>, Error> {
        match &self.login {
            Login::Authenticated { access, .. } => Ok(access.clone()),
            Login::Anonymous => Err(Error::Inconsistent),
        }
    }

    /// Registers a channel, unless the limit for its kind is reached.
    fn register_channel(
        &mut self,
        channel: ChannelId,
        kind: ChannelKind,
        stage: Stage,
    ) -> Result<&mut ChannelSlot, Refusal> {
        self.remove_finished();
        let (permits, refusal) = match kind {
            ChannelKind::Session => (&self.connection.session_permits, Refusal::TooManySessions),
            ChannelKind::Tunnel => (&self.connection.tunnel_permits, Refusal::TooManyTunnels),
        };
        let permit = permits.clone().try_acquire_owned().map_err(|_| refusal)?;
        let ChannelState { input, ended } = self.connection.pending_channels.new_channel(kind);
        let slot = ChannelSlot { input, stage, ended, permit: Some(permit) };
        Ok(self.channels.entry(channel).insert_entry(slot).into_mut())
    }

    /// Removes finished channels. russh does not report the client's close if the server closed first.
    fn remove_finished(&mut self) {
        self.channels.retain(|_, slot| !slot.ended.is_cancelled());
    }

    fn preparation(&mut self, channel: ChannelId) -> Option<&mut Preparation> {
        match self.channels.get_mut(&channel) {
            Some(ChannelSlot { stage: Stage::Preparing(preparation), .. }) => Some(preparation),
            _ => None,
        }
    }

    fn start(
        &mut self,
        channel: ChannelId,
        program: ChannelProgram,
        session: &mut server::Session,
    ) -> Result<(), Error> {
        let access = self.access()?;
        let Some(slot) = self.channels.get_mut(&channel) else {
            return session.channel_failure(channel);
        };
        // A channel runs one program (RFC 4254, 6.5).
        let Stage::Preparing(preparation) = std::mem::replace(&mut slot.stage, Stage::Running) else {
            return session.channel_failure(channel);
        };
        let Preparation { output, env, pty, wants_agent, .. } = preparation;
        let agent = wants_agent.then(|| self.agent.clone());
        session.channel_success(channel)?;
        let client = ClientEnd { input: slot.input.clone(), output, session: session.handle() };
        let open = ChannelOpen { program, env, pty };
        slot.spawn(&self.connection.tasks, program::run(access, open, agent, client));
        Ok(())
    }

    /// Starts a remote forward and returns its port. This blocks the connection's other channels, because the
    /// reply contains the port and replies must be sent in order.
    async fn forward(
        &mut self,
        forwarded: Result<Forwarded, Refusal>,
        session: Handle,
    ) -> Result<Option<u16>, Error> {
        let access = self.access()?;
        let ended = self.connection.ended.clone();
        let opening = async {
            let (forwarded, connection) = (forwarded?, self.connection.clone());
            self.forwards.open(forwarded, self.forwards_max, access, connection, session).await
        };
        match ended.run_until_cancelled(opening).await {
            Some(Ok(port)) => Ok(Some(port)),
            Some(Err(refusal)) => {
                // The protocol cannot convey a reason, so log it.
                info!(%refusal, "forwarding refused");
                Ok(None)
            }
            None => Ok(None),
        }
    }

    async fn connect(
        &mut self,
        channel: Channel<Msg>,
        destination: Result<Destination, Refusal>,
        reply: ChannelOpenHandle,
        session: Handle,
    ) -> Result<(), Error> {
        let access = self.access()?;
        let destination = match destination {
            Ok(destination) => destination,
            Err(refusal) => {
                reply.reject(forward::open_failure(&refusal)).await;
                return Ok(());
            }
        };
        let id = channel.id();
        let (_queue, output) = channel.split();
        let tasks = self.connection.tasks.clone();
        match self.register_channel(id, ChannelKind::Tunnel, Stage::Running) {
            Ok(slot) => {
                let client = ClientEnd { input: slot.input.clone(), output, session };
                slot.spawn(&tasks, forward::run(access, destination, reply, client));
            }
            Err(refusal) => reply.reject(forward::open_failure(&refusal)).await,
        }
        Ok(())
    }
}

impl server::Handler for Session {
    type Error = Error;

    async fn auth_none(&mut self, user: &str) -> Result<Auth, Error> {
        Ok(self.authenticate(user, None).await)
    }

    async fn auth_password(&mut self, user: &str, _password: &str) -> Result<Auth, Error> {
        Ok(self.authenticate(user, None).await)
    }

    async fn auth_publickey_offered(
        &mut self,
        user: &str,
        _offer: PublicKeyOffer<'_>,
    ) -> Result<Auth, Error> {
        // This only asks the client for a signature. The certificate is validated afterwards.
        if user.parse::<SandboxId>().is_ok() {
            return Ok(Auth::Accept);
        }
        Ok(self.authenticate(user, None).await)
    }

    async fn auth_publickey(&mut self, user: &str, _key: VerifiedPublicKey<'_>) -> Result<Auth, Error> {
        Ok(self.authenticate(user, None).await)
    }

    async fn auth_openssh_certificate(
        &mut self,
        user: &str,
        certificate: &Certificate,
    ) -> Result<Auth, Error> {
        let key_id: String = certificate.key_id().chars().take(KEY_ID_CHARS_LOGGED).collect();
        info!(?key_id, serial = certificate.serial(), "client presented a certificate");
        Ok(self.authenticate(user, Some(certificate)).await)
    }

    async fn auth_keyboard_interactive<'a>(
        &'a mut self,
        user: &str,
        _submethods: &str,
        _response: Option<Response<'a>>,
    ) -> Result<Auth, Error> {
        Ok(self.authenticate(user, None).await)
    }

    fn take_refusal(&mut self) -> Option<String> {
        self.refusal.take()
    }

    async fn auth_succeeded(&mut self, _session: &mut server::Session) -> Result<(), Error> {
        let access = self.access()?;
        info!(sandbox_id = %access.sandbox_id(), "logged in");
        if let Some(logged_in) = self.logged_in.take() {
            // The receiver is dropped only if the connection is closing.
            let _ = logged_in.send(access);
        }
        Ok(())
    }

    async fn channel_open_session(
        &mut self,
        channel: Channel<Msg>,
        reply: ChannelOpenHandle,
        _session: &mut server::Session,
    ) -> Result<(), Error> {
        let id = channel.id();
        // Input arrives through `data`. russh's own queue counts messages, not bytes, and would block the
        // connection when full.
        let (_queue, output) = channel.split();
        let preparation =
            Preparation { output, env: BTreeMap::new(), env_bytes: 0, pty: None, wants_agent: false };
        match self.register_channel(id, ChannelKind::Session, Stage::Preparing(preparation)) {
            Ok(_) => reply.accept().await,
            Err(refusal) => reply.reject(forward::open_failure(&refusal)).await,
        }
        Ok(())
    }

    async fn channel_open_direct_tcpip(
        &mut self,
        channel: Channel<Msg>,
        host: &str,
        port: u32,
        _originator_address: &str,
        _originator_port: u32,
        reply: ChannelOpenHandle,
        session: &mut server::Session,
    ) -> Result<(), Error> {
        self.connect(channel, Destination::parse(host, port), reply, session.handle()).await
    }

    async fn channel_open_direct_streamlocal(
        &mut self,
        channel: Channel<Msg>,
        socket_path: &str,
        reply: ChannelOpenHandle,
        session: &mut server::Session,
    ) -> Result<(), Error> {
        self.connect(channel, Destination::socket(socket_path), reply, session.handle()).await
    }

    /// The client has accepted a channel that we have opened (see `reverse`).
    async fn channel_open_confirmation(
        &mut self,
        channel: ChannelId,
        _max_packet_size: u32,
        _window_size: u32,
        _session: &mut server::Session,
    ) -> Result<(), Error> {
        self.remove_finished();
        // Ignore confirmations for client-initiated or already confirmed channels.
        if let Entry::Vacant(slot) = self.channels.entry(channel) {
            let ChannelState { input, ended } = self.connection.pending_channels.rendezvous(channel);
            slot.insert(ChannelSlot { input, stage: Stage::Running, ended, permit: None });
        }
        Ok(())
    }

    async fn tcpip_forward(
        &mut self,
        address: &str,
        port: &mut u32,
        session: &mut server::Session,
    ) -> Result<bool, Error> {
        let bound = self.forward(Forwarded::port(address, *port), session.handle()).await?;
        *port = bound.map_or(0, u32::from);
        Ok(bound.is_some())
    }

    async fn cancel_tcpip_forward(
        &mut self,
        address: &str,
        port: u32,
        _session: &mut server::Session,
    ) -> Result<bool, Error> {
        Ok(self.forwards.cancel(&Forwarded::Port { address: address.to_owned(), port }))
    }

    async fn streamlocal_forward(
        &mut self,
        socket_path: &str,
        session: &mut server::Session,
    ) -> Result<bool, Error> {
        Ok(self.forward(Forwarded::socket(socket_path), session.handle()).await?.is_some())
    }

    async fn cancel_streamlocal_forward(
        &mut self,
        socket_path: &str,
        _session: &mut server::Session,
    ) -> Result<bool, Error> {
        Ok(self.forwards.cancel(&Forwarded::Socket { path: socket_path.to_owned() }))
    }

    async fn agent_request(
        &mut self,
        channel: ChannelId,
        _session: &mut server::Session,
    ) -> Result<bool, Error> {
        let preparation = self.preparation(channel);
        Ok(preparation.map(|preparation| preparation.wants_agent = true).is_some())
    }

    async fn data(
        &mut self,
        channel: ChannelId,
        bytes: &[u8],
        _session: &mut server::Session,
    ) -> Result<(), Error> {
        if let Some(slot) = self.channels.get(&channel) {
            slot.input.push_bytes(bytes).map_err(|error| {
                debug!(%error, "connection dropped");
                Error::Inconsistent
            })?;
        }
        Ok(())
    }

    async fn channel_eof(&mut self, channel: ChannelId, _session: &mut server::Session) -> Result<(), Error> {
        if let Some(slot) = self.channels.get(&channel) {
            slot.input.push_eof();
        }
        Ok(())
    }

    async fn channel_close(
        &mut self,
        channel: ChannelId,
        _session: &mut server::Session,
    ) -> Result<(), Error> {
        let Some(ChannelSlot { input, ended, .. }) = self.channels.remove(&channel) else { return Ok(()) };
        if input.is_upstream_eof() {
            // This is a graceful close, so finish delivering the client's remaining input.
            input.push_eof();
            self.connection.tasks.spawn(async move {
                let _ = timeout(DRAIN_TIMEOUT, ended.cancelled()).await;
                ended.cancel();
            });
        } else {
            ended.cancel();
        }
        Ok(())
    }

    async fn pty_request(
        &mut self,
        channel: ChannelId,
        term: &str,
        cols: u32,
        rows: u32,
        _pixel_width: u32,
        _pixel_height: u32,
        _modes: &[(Pty, u32)],
        session: &mut server::Session,
    ) -> Result<(), Error> {
        let Some(preparation) = self.preparation(channel) else {
            return session.channel_failure(channel);
        };
        preparation.pty = Some(PtyRequest { term: terminal_name(term), size: pty_size(cols, rows) });
        session.channel_success(channel)
    }

    async fn env_request(
        &mut self,
        channel: ChannelId,
        name: &str,
        value: &str,
        session: &mut server::Session,
    ) -> Result<(), Error> {
        let Some(preparation) = self.preparation(channel) else {
            return session.channel_failure(channel);
        };
        let env_bytes = preparation.env_bytes + name.len() + value.len();
        let fits = preparation.env.len() < ENV_NAMES_MAX && env_bytes <= ENV_BYTES_MAX;
        if !fits || !is_env_name(name) || value.contains('\0') {
            return session.channel_failure(channel);
        }
        preparation.env_bytes = env_bytes;
        preparation.env.insert(name.to_owned(), value.to_owned());
        session.channel_success(channel)
    }

    async fn shell_request(
        &mut self,
        channel: ChannelId,
        session: &mut server::Session,
    ) -> Result<(), Error> {
        self.start(channel, ChannelProgram::Shell, session)
    }

    async fn exec_request(
        &mut self,
        channel: ChannelId,
        command: &[u8],
        session: &mut server::Session,
    ) -> Result<(), Error> {
        match std::str::from_utf8(command) {
            Ok(command) if !command.contains('\0') => {
                self.start(channel, ChannelProgram::Exec { command: command.to_owned() }, session)
            }
            _ => {
                debug!(refusal = %Refusal::BadCommand, "exec refused");
                session.channel_failure(channel)
            }
        }
    }

    async fn subsystem_request(
        &mut self,
        channel: ChannelId,
        name: &str,
        session: &mut server::Session,
    ) -> Result<(), Error> {
        match name {
            "sftp" => self.start(channel, ChannelProgram::Sftp, session),
            _ => session.channel_failure(channel),
        }
    }

    async fn window_change_request(
        &mut self,
        channel: ChannelId,
        cols: u32,
        rows: u32,
        _pixel_width: u32,
        _pixel_height: u32,
        _session: &mut server::Session,
    ) -> Result<(), Error> {
        let size = pty_size(cols, rows);
        match self.channels.get_mut(&channel) {
            Some(ChannelSlot { stage: Stage::Preparing(preparation), .. }) => {
                if let Some(pty) = &mut preparation.pty {
                    pty.size = size;
                }
            }
            Some(slot) => slot.input.push_resize(size),
            None => {}
        }
        Ok(())
    }

    async fn signal(
        &mut self,
        channel: ChannelId,
        signal: Sig,
        _session: &mut server::Session,
    ) -> Result<(), Error> {
        if let (Some(slot), Some(name)) = (self.channels.get(&channel), program::signal_name(signal)) {
            slot.input.push_signal(name);
        }
        Ok(())
    }

    /// Rejects X11 forwarding, so that a sandbox cannot open windows on the client's display.
    async fn x11_request(
        &mut self,
        channel: ChannelId,
        _single_connection: bool,
        _auth_protocol: &str,
        _auth_cookie: &str,
        _screen_number: u32,
        session: &mut server::Session,
    ) -> Result<(), Error> {
        session.channel_failure(channel)
    }
}

/// Clamps RFC 4254's 32-bit dimensions to a terminal's 16 bits. Zero means unknown in both.
fn pty_size(cols: u32, rows: u32) -> PtySize {
    let clamp = |count: u32| u16::try_from(count).unwrap_or(u16::MAX);
    PtySize { cols: clamp(cols), rows: clamp(rows) }
}

fn terminal_name(term: &str) -> String {
    let is_valid = (1..=TERM_BYTES_MAX).contains(&term.len())
        && term.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.+".contains(&b));
    if is_valid { term.to_owned() } else { "xterm".to_owned() }
}

fn is_env_name(name: &str) -> bool {
    !name.starts_with(|first: char| first.is_ascii_digit())
        && !name.is_empty()
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn env_and_terminal_names_are_validated() {
        assert!(is_env_name("LC_ALL") && is_env_name("_"));
        assert!(!is_env_name("") && !is_env_name("1A") && !is_env_name("A=B") && !is_env_name("A\0"));
        assert_eq!(terminal_name("screen.xterm-256color"), "screen.xterm-256color");
        assert_eq!(terminal_name("x\ny"), "xterm");
    }

    #[test]
    fn oversized_terminal_is_clamped() {
        assert_eq!(pty_size(u32::MAX, 24), PtySize { cols: u16::MAX, rows: 24 });
    }
}
