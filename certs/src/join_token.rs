//! The token that a new node uses to join: a secret and the fingerprint of the CA to trust.
//!
//! The format is `atl1.` followed by the unpadded base64url encoding of the secret (32 bytes) and the SHA-256
//! hash of the CA certificate (32 bytes). An optional third part, after another dot, encodes the comma-separated
//! mesh addresses of some nodes in the same way. Any further parts are region names.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use atoll_api::ids::{ParseIdError, RegionName};
use atoll_api::tokens::TokenHash;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use crate::ca::CaFingerprint;

const PREFIX: &str = "atl1.";
/// 64 bytes in base64 without padding.
const BODY_CHARS: usize = 86;
/// Limits the token's length, and the time that a join spends on unreachable nodes.
const MAX_PEERS: usize = 3;
const MAX_REGIONS: usize = 64;

/// The part of the token that is sent to the cluster. The cluster stores only its hash.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct JoinSecret([u8; 32]);

impl JoinSecret {
    pub fn from_random(random: [u8; 32]) -> JoinSecret {
        JoinSecret(random)
    }

    /// Returns the hash under which the cluster state stores the secret.
    pub fn hash(&self) -> TokenHash {
        TokenHash::of(&URL_SAFE_NO_PAD.encode(self.0))
    }
}

impl fmt::Debug for JoinSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinSecret({:?})", self.hash())
    }
}

#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    secret: JoinSecret,
    ca_fingerprint: CaFingerprint,
    peers: Vec<String>,
    regions: Vec<RegionName>,
}

impl JoinToken {
    pub fn new(secret: JoinSecret, ca_fingerprint: CaFingerprint) -> JoinToken {
        JoinToken { secret, ca_fingerprint, peers: Vec::new(), regions: Vec::new() }
    }

    pub fn generate(ca_fingerprint: CaFingerprint) -> JoinToken {
        JoinToken::new(JoinSecret::from_random(rand::random()), ca_fingerprint)
    }

    /// Replaces the token's mesh addresses with the first few of `peers`.
    pub fn with_peers(self, peers: impl IntoIterator<Item = String>) -> JoinToken {
        JoinToken { peers: peers.into_iter().filter(|peer| is_peer(peer)).take(MAX_PEERS).collect(), ..self }
    }

    pub fn peers(&self) -> &[String] {
        &self.peers
    }

    /// Replaces the token's regions. A token without mesh addresses cannot encode them.
    pub fn with_regions(self, default: RegionName, others: BTreeSet<RegionName>) -> JoinToken {
        let mut regions = vec![default.clone()];
        regions.extend(others.into_iter().filter(|region| *region != default).take(MAX_REGIONS - 1));
        JoinToken { regions, ..self }
    }

    /// Returns the default region of a joining node, followed by the cluster's other regions. The list may be empty,
    /// and does not restrict the token.
    pub fn regions(&self) -> &[RegionName] {
        &self.regions
    }

    pub fn secret(&self) -> &JoinSecret {
        &self.secret
    }

    pub fn ca_fingerprint(&self) -> CaFingerprint {
        self.ca_fingerprint
    }

    /// Hash of the secret, for the cluster's state.
    pub fn hash(&self) -> TokenHash {
        self.secret.hash()
    }

    /// Returns the token in plaintext. Never log it.
    pub fn reveal(&self) -> String {
        let mut bytes = [0; 64];
        bytes[..32].copy_from_slice(&self.secret.0);
        bytes[32..].copy_from_slice(&self.ca_fingerprint.0);
        let token = format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes));
        if self.peers.is_empty() {
            return token;
        }
        let mut parts = vec![token, URL_SAFE_NO_PAD.encode(self.peers.join(","))];
        parts.extend(self.regions.iter().map(|region| region.as_str().to_owned()));
        parts.join(".")
    }
}

fn is_peer(text: &str) -> bool {
    let is_host = |host: &str| !host.is_empty() && host.bytes().all(|b| b.is_ascii_graphic() && b != b',');
    text.rsplit_once(':').is_some_and(|(host, port)| is_host(host) && port.parse::<u16>().is_ok())
}

fn decode_peers(encoded: &str) -> Option<Vec<String>> {
    let text = String::from_utf8(URL_SAFE_NO_PAD.decode(encoded).ok()?).ok()?;
    let peers: Vec<String> = text.split(',').map(str::to_owned).collect();
    (peers.len() <= MAX_PEERS && peers.iter().all(|peer| is_peer(peer))).then_some(peers)
}

impl FromStr for JoinToken {
    type Err = ParseIdError;

    /// Accepts only the canonical encoding of a token.
    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        const ERROR: ParseIdError = ParseIdError {
            what: "join token",
            expected: "the complete output of `atoll cluster token create`, which starts with atl1.",
        };
        let mut parts = text.strip_prefix(PREFIX).ok_or(ERROR)?.splitn(2 + MAX_REGIONS, '.');
        let body = parts.next().filter(|body| body.len() == BODY_CHARS).ok_or(ERROR)?;
        let peers = parts.next().map_or(Some(Vec::new()), decode_peers).ok_or(ERROR)?;
        let regions = parts.map(str::parse).collect::<Result<Vec<RegionName>, _>>().map_err(|_| ERROR)?;
        let bytes = URL_SAFE_NO_PAD.decode(body).map_err(|_| ERROR)?;
        let (secret, fingerprint) = bytes.split_at_checked(32).ok_or(ERROR)?;
        Ok(JoinToken {
            secret: JoinSecret(secret.try_into().map_err(|_| ERROR)?),
            ca_fingerprint: CaFingerprint(fingerprint.try_into().map_err(|_| ERROR)?),
            peers,
            regions,
        })
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinToken({:?}, CA {})", self.secret, self.ca_fingerprint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn token_round_trips_through_string(secret: [u8; 32], fingerprint: [u8; 32]) {
            let token = JoinToken::new(JoinSecret(secret), CaFingerprint(fingerprint));

            prop_assert_eq!(token.reveal().parse::<JoinToken>().unwrap(), token);
        }

        #[test]
        fn only_canonical_encoding_is_accepted(text in "(atl1\\.)?[A-Za-z0-9_=+/ é-]{80,90}") {
            if let Ok(token) = text.parse::<JoinToken>() {
                prop_assert_eq!(token.reveal(), text);
            }
        }
    }

    #[test]
    fn peers_extend_the_released_format() {
        let bare = JoinToken::generate(CaFingerprint([9; 32]));
        let peers = ["10.0.0.1:9103", "[fd00::1]:1", "n3.example:2", "n4.example:2"].map(str::to_owned);

        let text = bare.clone().with_peers(peers.clone()).reveal();

        assert_eq!(text.parse::<JoinToken>().unwrap().peers(), &peers[..MAX_PEERS]);
        assert_eq!(text.rsplit_once('.').unwrap().0, bare.reveal());
    }

    #[test]
    fn regions_follow_the_peers_with_the_default_first() {
        let base = JoinToken::generate(CaFingerprint([9; 32])).with_peers(["n1:1".to_owned()]);
        let [eu, us] = ["eu", "us"].map(|name| name.parse::<RegionName>().unwrap());

        let token = base.clone().with_regions(us.clone(), [eu, us].into());

        assert_eq!(token.reveal(), format!("{}.us.eu", base.reveal()));
        assert_eq!(token.reveal().parse::<JoinToken>().unwrap(), token);
        for suffix in [".".to_owned(), ".EU".to_owned(), ".eu".repeat(MAX_REGIONS + 1)] {
            assert!(format!("{}{suffix}", base.reveal()).parse::<JoinToken>().is_err(), "{suffix}");
        }
    }

    #[test]
    fn malformed_token_is_rejected() {
        let text = JoinToken::generate(CaFingerprint([9; 32])).reveal();

        for bad in [
            text[..text.len() - 1].to_owned(),
            format!("{text}A"),
            format!("{text}=="),
            format!("{text}."),
            format!("{text}.AAAA"),
            format!(" {text}"),
            text.replacen("atl1.", "atl2.", 1),
            text.replacen("atl1.", "", 1),
            String::new(),
            "atl1.".to_owned(),
        ] {
            assert!(bad.parse::<JoinToken>().is_err(), "{bad}");
        }
    }

    #[test]
    fn modified_token_has_different_hash() {
        let token = JoinToken::generate(CaFingerprint([9; 32]));
        let mut text = token.reveal();
        let other = if &text[5..6] == "A" { "B" } else { "A" };
        text.replace_range(5..6, other);

        assert_ne!(text.parse::<JoinToken>().unwrap().hash(), token.hash());
    }

    #[test]
    fn debug_output_omits_secret() {
        let token = JoinToken::new(JoinSecret([7; 32]), CaFingerprint([9; 32]));

        let printed = format!("{token:?}");

        assert!(
            !printed.contains(&URL_SAFE_NO_PAD.encode([7; 32])) && !printed.contains(&hex::encode([7; 32]))
        );
    }
}
