//! SASL authentication with DIGEST-MD5 (RFC 2831), for the users in a JAAS file.
//!
//! ```text
//!   client   (nothing)
//!   server   realm="zk-sasl-md5",nonce="…",charset=utf-8,algorithm=md5-sess,qop="auth"
//!   client   username="…",realm="…",nonce="…",cnonce="…",nc=00000001,qop=auth,
//!            digest-uri="zookeeper/zk-sasl-md5",response=…
//!   server   rspauth=…
//! ```
//!
//! The password is not sent, but MD5 is weak: an attacker who records a login can guess the
//! password offline. DIGEST-MD5 is provided for clients that support no other mechanism. Use it
//! only over TLS.
//!
//! Not supported: integrity and confidentiality layers, and subsequent authentication.

use std::collections::BTreeMap;
use std::sync::Arc;

use md5::{Digest, Md5};
use subtle::ConstantTimeEq;

use crate::config::zookeeper::jaas::Users;

/// The SASL realm that ZooKeeper clients expect.
const REALM: &str = "zk-sasl-md5";

/// The `digest-uri` service prefix that ZooKeeper clients send.
const SERVICE: &str = "zookeeper/";

/// Maximum size of a SASL message in bytes, as specified by RFC 2831.
const TOKEN_BYTES_MAX: usize = 4_096;

/// The state of one DIGEST-MD5 exchange.
pub(crate) struct DigestMd5 {
    users: Arc<Users>,
    nonce: String,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    New,
    Challenged,
    Over,
}

/// The result of one step of a SASL exchange.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// A challenge for the client.
    Challenge(Vec<u8>),
    /// The client authenticated as `user`. `token` is the final message to send.
    Done { token: Vec<u8>, user: String },
    /// The login failed.
    Failed,
}

impl DigestMd5 {
    /// Starts a SASL exchange. `nonce` must be freshly random.
    pub(crate) fn new(users: Arc<Users>, nonce: [u8; 16]) -> Self {
        Self { users, nonce: hex::encode(nonce), state: State::New }
    }

    /// Handles a SASL message from the client.
    pub(crate) fn step(&mut self, token: &[u8]) -> Step {
        match std::mem::replace(&mut self.state, State::Over) {
            State::New if token.is_empty() => {
                self.state = State::Challenged;
                let nonce = &self.nonce;
                let challenge = format!(
                    "realm=\"{REALM}\",nonce=\"{nonce}\",charset=utf-8,algorithm=md5-sess,\
                     qop=\"auth\""
                );
                Step::Challenge(challenge.into_bytes())
            }
            State::Challenged => self.verify(token).unwrap_or(Step::Failed),
            State::New | State::Over => Step::Failed,
        }
    }

    /// Verifies the client's response. Returns `None` if a field is missing, repeated or incorrect.
    fn verify(&self, token: &[u8]) -> Option<Step> {
        if token.len() > TOKEN_BYTES_MAX {
            return None;
        }
        let fields = directives(std::str::from_utf8(token).ok()?)?;
        let get = |key: &str| fields.get(key).map(String::as_str);
        let (user, nonce, cnonce, nc) =
            (get("username")?, get("nonce")?, get("cnonce")?, get("nc")?);
        let (uri, response) = (get("digest-uri")?, get("response")?);
        let (realm, qop) = (get("realm").unwrap_or(""), get("qop").unwrap_or("auth"));
        let is_ours = nonce == self.nonce
            && nc == "00000001"
            && qop == "auth"
            && (realm == REALM || realm.is_empty())
            && uri.to_ascii_lowercase().starts_with(SERVICE);
        // An unknown user takes as long as a wrong password.
        let password = self.users.0.get(user);
        let proofs = ENCODINGS.into_iter().filter_map(|encode| {
            let secret =
                [encode(user)?, encode(realm)?, encode(password.map_or("", String::as_str))?]
                    .join(&b':');
            let mut key = md5(&secret).to_vec();
            key.extend(format!(":{nonce}:{cnonce}").bytes());
            if let Some(authorized) = get("authzid") {
                key.extend(format!(":{authorized}").bytes());
            }
            let key = hex::encode(md5(&key));
            let proof = |method: &str| {
                let ha2 = hex::encode(md5(format!("{method}:{uri}").as_bytes()));
                hex::encode(md5(format!("{key}:{nonce}:{nc}:{cnonce}:{qop}:{ha2}").as_bytes()))
            };
            Some((proof("AUTHENTICATE"), proof("")))
        });
        let verified = proofs.fold(None, |verified, (expected, server_proof)| {
            if bool::from(expected.as_bytes().ct_eq(response.as_bytes())) {
                Some(server_proof)
            } else {
                verified
            }
        });
        let server_proof = verified.filter(|_| is_ours && password.is_some())?;
        // The requested authorization identity is ignored.
        Some(Step::Done {
            token: format!("rspauth={server_proof}").into_bytes(),
            user: user.to_owned(),
        })
    }
}

type Encoding = fn(&str) -> Option<Vec<u8>>;

/// Accepted credential encodings. RFC 2831 requires Latin-1 where possible, but some clients always
/// use UTF-8.
const ENCODINGS: [Encoding; 2] = [
    |text| Some(text.as_bytes().to_vec()),
    |text| text.chars().map(|c| u8::try_from(c).ok()).collect(),
];

fn md5(bytes: &[u8]) -> [u8; 16] {
    Md5::digest(bytes).into()
}

/// Parses `key=value` and `key="value"`, separated by commas.
fn directives(text: &str) -> Option<BTreeMap<&str, String>> {
    let mut found = BTreeMap::new();
    let mut rest = text.trim_start_matches([',', ' ']);
    while !rest.is_empty() {
        let (key, behind) = rest.split_once('=')?;
        let (value, behind) = match behind.strip_prefix('"') {
            Some(quoted) => unquoted(quoted)?,
            None => {
                let end = behind.find(',').unwrap_or(behind.len());
                let (value, behind) = behind.split_at(end);
                (value.trim_end().to_owned(), behind)
            }
        };
        if found.insert(key.trim(), value).is_some() {
            return None;
        }
        rest = behind.trim_start_matches([',', ' ']);
    }
    Some(found)
}

/// Parses a quoted string. Returns its contents and the text after the closing quotation mark.
fn unquoted(quoted: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut characters = quoted.char_indices();
    loop {
        match characters.next()? {
            (at, '"') => return Some((value, &quoted[at + 1..])),
            (_, '\\') => value.push(characters.next()?.1),
            (_, c) => value.push(c),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "/* users */ Server {\n  org.apache.zookeeper.server.auth.DigestLoginModule \
                        required // all\n  user_super=\"su;per\"\n  user_fred=\"sécret\";\n};\n\
                        Client { x required user_other=\"not mine\"; };\n";

    fn users() -> Users {
        Users::from_jaas(FILE).unwrap()
    }

    #[test]
    fn jaas_users_are_read_from_the_server_section() {
        let Users(users) = users();
        let users: Vec<_> = users.iter().map(|(name, it)| (name.as_str(), it.as_str())).collect();
        assert_eq!(users, [("fred", "sécret"), ("super", "su;per")]);
        assert!(!format!("{:?}", Users::from_jaas(FILE)).contains("cret"));
        for (wrong, what) in [
            ("", "no section"),
            ("Client { a b user_x=\"y\"; };", "no section"),
            ("Server { a required; };", "no user_NAME"),
            ("Server a", "expected a section"),
            ("Server { user_x }", "expected user_x="),
            ("Server { user_x=\"y", "unterminated"),
        ] {
            let error = Users::from_jaas(wrong).unwrap_err();
            assert!(error.contains(what), "{wrong}: {error}");
        }
    }

    /// Builds the response that a client would send to the server's challenge.
    fn client_response(user: &str, password: &str, nonce: &str, more: &str) -> String {
        let (cnonce, nc, uri) = ("OA6MHXh6VqTrRk", "00000001", "zookeeper/zk-sasl-md5");
        let mut key = md5(format!("{user}:{REALM}:{password}").as_bytes()).to_vec();
        key.extend(format!(":{nonce}:{cnonce}").bytes());
        let key = hex::encode(md5(&key));
        let ha2 = hex::encode(md5(format!("AUTHENTICATE:{uri}").as_bytes()));
        let response =
            hex::encode(md5(format!("{key}:{nonce}:{nc}:{cnonce}:auth:{ha2}").as_bytes()));
        format!(
            "charset=utf-8,username=\"{user}\",realm=\"{REALM}\",nonce=\"{nonce}\",nc={nc},\
             cnonce=\"{cnonce}\",digest-uri=\"{uri}\",response={response},qop=auth{more}"
        )
    }

    fn challenged() -> (DigestMd5, String) {
        let mut login = DigestMd5::new(Arc::new(users()), [7; 16]);
        let Step::Challenge(challenge) = login.step(b"") else { panic!("no challenge") };
        let challenge = String::from_utf8(challenge).unwrap();
        let challenge = directives(&challenge).unwrap();
        assert_eq!(challenge["realm"], REALM);
        assert_eq!(challenge["algorithm"], "md5-sess");
        (login, challenge["nonce"].clone())
    }

    #[test]
    fn correct_password_authenticates() {
        for (user, password) in [("fred", "sécret"), ("super", "su;per")] {
            let (mut login, nonce) = challenged();
            let step = login.step(client_response(user, password, &nonce, "").as_bytes());
            let Step::Done { token, user: who } = step else { panic!("{user}: {step:?}") };
            assert_eq!(who, user);
            assert!(token.starts_with(b"rspauth=") && token.len() == 40);
            assert_eq!(login.step(b""), Step::Failed, "a finished exchange cannot continue");
        }
    }

    /// Uses the example in RFC 2831, section 4. Its realm differs, so only the hashes are compared.
    #[test]
    fn hashes_match_the_rfc_2831_example() {
        let mut key = md5(b"chris:elwood.innosoft.com:secret").to_vec();
        key.extend(b":OA6MG9tEQGm2hh:OA6MHXh6VqTrRk");
        let key = hex::encode(md5(&key));
        let ha2 = hex::encode(md5(b"AUTHENTICATE:imap/elwood.innosoft.com"));
        let proof = format!("{key}:OA6MG9tEQGm2hh:00000001:OA6MHXh6VqTrRk:auth:{ha2}");
        assert_eq!(hex::encode(md5(proof.as_bytes())), "d388dad90d4bbd760a152321f2143af7");
    }

    #[test]
    fn invalid_sasl_response_fails_authentication() {
        let (_, nonce) = challenged();
        let right = client_response("fred", "sécret", &nonce, "");
        for wrong in [
            client_response("fred", "guess", &nonce, ""),
            client_response("nobody", "", &nonce, ""),
            client_response("fred", "sécret", &"0".repeat(32), ""),
            client_response("fred", "sécret", &nonce, ",username=\"super\""),
            right.replace("nc=00000001", "nc=00000002"),
            right.replace("qop=auth", "qop=auth-int"),
            right.replace("zookeeper/zk", "imap/zk"),
            right.replace("response=", "answer="),
            "username=\"".to_owned(),
            String::new(),
            "x".repeat(5_000),
        ] {
            let (mut login, _) = challenged();
            assert_eq!(login.step(wrong.as_bytes()), Step::Failed, "{wrong}");
            assert_eq!(
                login.step(right.as_bytes()),
                Step::Failed,
                "a failed exchange cannot be retried"
            );
        }
        let mut login = DigestMd5::new(Arc::new(users()), [7; 16]);
        assert_eq!(
            login.step(right.as_bytes()),
            Step::Failed,
            "a response must follow a challenge"
        );
    }

    #[test]
    fn quoted_values_in_sasl_directives_are_parsed() {
        let fields = directives(r#"a="x\"y,z", b=c ,d="""#).unwrap();
        assert_eq!(
            (fields["a"].as_str(), fields["b"].as_str(), fields["d"].as_str()),
            ("x\"y,z", "c", "")
        );
        assert_eq!(directives("a"), None);
        assert_eq!(directives(r#"a="x\"#), None);
    }
}
