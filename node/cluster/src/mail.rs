//! Sends invitation emails.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use atoll_api::ids::OrganizationId;
use atoll_common::config::MailConfig;
use atoll_common::tenant_pool::{TenantPermit, TenantPool};
use atoll_consensus::ClusterGroup;
use atoll_ops::InvitationView;
use lettre::message::Mailbox;
use lettre::message::header::ContentType;
use lettre::transport::smtp::authentication::Credentials;
use lettre::{Address, AsyncSmtpTransport, AsyncTransport, Message, Tokio1Executor};
use parking_lot::Mutex;
use tracing::{info, warn};
use uuid::Uuid;

/// Kept short because the inviting user waits for it, and receives the link even if sending fails.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit per node, across all organizations.
const MAX_EMAILS_PER_HOUR: usize = 200;
const HOUR: Duration = Duration::from_secs(3_600);

pub struct Mailer {
    server: AsyncSmtpTransport<Tokio1Executor>,
    from: Mailbox,
    /// The dashboard URL for links. It never comes from the request, because the email is sent in the
    /// cluster's name.
    dashboard: String,
    /// If set, links use the cluster's domain while it is active.
    cluster: Option<ClusterGroup>,
    quota: TenantPool,
    /// Each email holds its permit for an hour.
    sent: Mutex<Vec<(Instant, TenantPermit)>>,
}

impl Mailer {
    /// Creates a mailer. `node_url` is the base for links unless `link_base` is configured.
    pub fn new(config: &MailConfig, stored_password: Option<&str>, node_url: &str) -> Result<Mailer> {
        let server = AsyncSmtpTransport::<Tokio1Executor>::from_url(&config.server)
            .map_err(|_| anyhow!("expected smtps://HOST or smtp://HOST"))
            .context("[mail] server")?
            .timeout(Some(SEND_TIMEOUT));
        let server = match (&config.username, &config.password_file, stored_password) {
            (None, None, None) => server,
            (Some(user), _, Some(password)) => {
                server.credentials(Credentials::new(user.clone(), password.to_owned()))
            }
            (Some(user), Some(file), None) => {
                let password = std::fs::read_to_string(file);
                let password =
                    password.with_context(|| format!("[mail] password_file: read {}", file.display()))?;
                server.credentials(Credentials::new(user.clone(), password.trim_end().to_owned()))
            }
            _ => bail!("[mail] give username and a password (password_file in node.toml), or neither"),
        };
        let server = server.build();
        let from = config
            .from
            .parse()
            .context("[mail] from: expected an address, such as Atoll <atoll@example.org>")?;
        let base = config.link_base.as_deref().unwrap_or(node_url).trim_end_matches('/');
        Ok(Mailer {
            server,
            from,
            dashboard: format!("{base}/dashboard/"),
            cluster: None,
            quota: TenantPool::new(MAX_EMAILS_PER_HOUR),
            sent: Mutex::default(),
        })
    }

    /// Makes links use the cluster's domain while it is active.
    pub fn with_cluster_domain(self, cluster: ClusterGroup) -> Mailer {
        Mailer { cluster: Some(cluster), ..self }
    }

    /// Sends an invitation and returns whether the SMTP server accepted it.
    pub async fn invite(&self, invitation: &InvitationView, token: &str) -> bool {
        if !self.try_acquire_quota(invitation.organization_id) {
            warn!(invitation_id = %invitation.invitation_id, "email not sent: hourly limit reached");
            return false;
        }
        let domain_url =
            |cluster: &ClusterGroup| cluster.read(|state| Some(state.active_domain()?.name.url()));
        let link = match self.cluster.as_ref().and_then(domain_url) {
            Some(url) => format!("{url}/dashboard/#invitation={token}"),
            None => format!("{}#invitation={token}", self.dashboard),
        };
        let InvitationView { email, organization_name, invited_by, .. } = invitation;
        let text = format!(
            "{invited_by} invites you to {organization_name}.\n\nTo accept, open this single-use link. Do not \
             share it:\n\n{link}\n"
        );
        let sending = async {
            let message = Message::builder()
                // Gmail rejects messages without an ID, and not every relay adds one.
                .message_id(Some(format!("<{}@{}>", Uuid::new_v4(), self.from.email.domain())))
                .from(self.from.clone())
                .to(Mailbox::new(None, email.parse()?))
                .subject(format!("Invitation to {organization_name}"))
                .header(ContentType::TEXT_PLAIN)
                .body(text)?;
            self.server.send(message).await?;
            anyhow::Ok(())
        };
        let sent = tokio::time::timeout(SEND_TIMEOUT, sending).await;
        match sent.unwrap_or_else(|_| Err(anyhow!("timed out"))) {
            Ok(()) => {
                info!(invitation_id = %invitation.invitation_id, "invitation sent by e-mail");
                true
            }
            Err(error) => {
                warn!(invitation_id = %invitation.invitation_id, %error, "invitation not sent by e-mail");
                false
            }
        }
    }
}

impl Mailer {
    fn try_acquire_quota(&self, organization_id: OrganizationId) -> bool {
        let mut sent = self.sent.lock();
        sent.retain(|(at, _)| at.elapsed() <= HOUR);
        let Some(permit) = self.quota.try_acquire(organization_id) else { return false };
        sent.push((Instant::now(), permit));
        true
    }
}

/// Validates an email address and converts it to lowercase for comparison.
pub fn normalize_address(text: &str) -> Result<String, String> {
    let text = text.trim().to_lowercase();
    match text.parse::<Address>() {
        Ok(_) if text.len() <= 254 => Ok(text),
        _ => Err("email must be an address, such as ada@example.org".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_lowercased_and_validated() {
        assert_eq!(normalize_address(" Ada@Example.org ").as_deref(), Ok("ada@example.org"));
        let long = format!("{}@example.org", "a".repeat(250));
        for invalid in ["", "ada", "ada@", "ada@example.org\nBcc: all@example.org", "a b@example.org", &long]
        {
            assert!(normalize_address(invalid).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn config_errors_name_the_invalid_setting() {
        let error = |text: &str| {
            let config: MailConfig = toml::from_str(text).unwrap();
            Mailer::new(&config, None, "http://here").err().map(|error| format!("{error:#}"))
        };
        let from = "from = 'Atoll <a@example.org>'";

        assert_eq!(error(&format!("server = 'smtp://127.0.0.1:2525'\n{from}")), None);
        let message = error(&format!("server = 'http://user:secret@host'\n{from}")).unwrap();
        assert!(message.contains("smtps://") && !message.contains("secret"), "{message}");
        assert!(error("server = 'smtp://127.0.0.1'\nfrom = 'nobody'").unwrap().contains("from"));
        let without_password = format!("server = 'smtp://127.0.0.1'\n{from}\nusername = 'u'");
        assert!(error(&without_password).unwrap().contains("password_file"));
    }
}
