//! Join tokens, which admit new nodes.

use atoll_api::tokens::TokenHash;

use super::{ApplyResult, ClusterCommand, ClusterRejection, ClusterState, JoinTokenRecord};

/// How long an expired join token is kept, so that it is reported as expired instead of unknown.
pub const JOIN_TOKEN_RETENTION_MS: u64 = 24 * 60 * 60 * 1_000;

impl ClusterState {
    /// Returns the command that revokes every join token.
    pub fn revoke_all_join_tokens(&self) -> ClusterCommand {
        if self.is_upgraded() {
            return ClusterCommand::RevokeJoinTokens;
        }
        // An unusable token that is created at the end of time prunes all others.
        ClusterCommand::CreateJoinToken {
            token_hash: TokenHash::of(""),
            uses: 0,
            expires_at_ms: 0,
            now_ms: u64::MAX,
            issuer_key: None,
        }
    }

    pub(super) fn create_join_token(
        &mut self,
        token_hash: TokenHash,
        uses: u32,
        expires_at_ms: u64,
        now_ms: u64,
        issuer_key: Option<TokenHash>,
    ) -> ApplyResult {
        self.check_issuer_key(issuer_key)?;
        let is_retained =
            |token: &JoinTokenRecord| now_ms < token.expires_at_ms.saturating_add(JOIN_TOKEN_RETENTION_MS);
        self.join_tokens.retain(|hash, token| *hash == token_hash || is_retained(token));
        self.join_tokens.entry(token_hash).or_insert(JoinTokenRecord {
            uses_left: uses,
            expires_at_ms,
            issuer_key,
        });
        Ok(())
    }

    pub(super) fn check_join_token(&self, token_hash: Option<TokenHash>, now_ms: u64) -> ApplyResult {
        let Some(token_hash) = token_hash else {
            let is_first_node = self.nodes.is_empty() && self.removed_nodes.is_empty();
            return if is_first_node { Ok(()) } else { Err(ClusterRejection::JoinTokenUnknown) };
        };
        match self.join_tokens.get(&token_hash) {
            None => Err(ClusterRejection::JoinTokenUnknown),
            Some(token) if token.expires_at_ms <= now_ms => Err(ClusterRejection::JoinTokenExpired),
            Some(token) if token.uses_left == 0 => Err(ClusterRejection::JoinTokenUsedUp),
            Some(_) => Ok(()),
        }
    }
}
