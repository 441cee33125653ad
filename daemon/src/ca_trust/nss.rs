//! Makes NSS trust the sandbox's CA. Chromium, its headless shell and Electron read CAs only from NSS.
//!
//! The CA is in a read-only database of its own, which is registered as a PKCS #11 module in the user's
//! database directory. This works before NSS is installed, and leaves the user's certificates alone.

use std::fs::{self, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use sha1::{Digest, Sha1};

use super::sqlite::{self, Value};

pub(super) const DATABASE_DIR: &str = "nssdb";
/// Chromium uses the first of these that exists. Older releases know only the first.
const USER_DIRS: [&str; 2] = [".pki/nssdb", ".local/share/pki/nssdb"];
const MODULE_LIST_BYTES_MAX: u64 = 64 * 1024;

const CKO_CERTIFICATE: Value = Value::Blob(&1_u32.to_be_bytes());
const CKO_NSS_TRUST: Value = Value::Blob(&0xce53_4353_u32.to_be_bytes());
const CKC_X_509: Value = Value::Blob(&0_u32.to_be_bytes());
const CKT_NSS_TRUSTED_DELEGATOR: Value = Value::Blob(&0xce53_4352_u32.to_be_bytes());
const CKT_NSS_MUST_VERIFY_TRUST: Value = Value::Blob(&0xce53_4353_u32.to_be_bytes());
const TRUE: Value = Value::Blob(&[1]);
const FALSE: Value = Value::Blob(&[0]);

/// Builds a `cert9.db` that trusts a DER certificate to issue server certificates. Returns `None` if the
/// certificate is malformed.
pub(super) fn build_database(certificate: &[u8]) -> Option<Vec<u8>> {
    use Value::{Blob, Integer, Null};
    let [serial, issuer, subject] = serial_issuer_and_subject(certificate)?.map(Blob);
    let (hash, label) = (Sha1::digest(certificate), Blob(b"Atoll sandbox secrets"));
    // Each attribute has a column, with one value for the certificate and one for its trust object.
    let columns = [
        ("id", [Integer(1), Integer(2)]),
        ("a0", [CKO_CERTIFICATE, CKO_NSS_TRUST]),         // CKA_CLASS
        ("a1", [TRUE, TRUE]),                             // CKA_TOKEN
        ("a2", [FALSE, FALSE]),                           // CKA_PRIVATE
        ("a3", [label, label]),                           // CKA_LABEL
        ("a11", [Blob(certificate), Null]),               // CKA_VALUE
        ("a80", [CKC_X_509, Null]),                       // CKA_CERTIFICATE_TYPE
        ("a81", [issuer, issuer]),                        // CKA_ISSUER
        ("a82", [serial, serial]),                        // CKA_SERIAL_NUMBER
        ("a101", [subject, Null]),                        // CKA_SUBJECT
        ("a102", [Blob(&hash), Null]),                    // CKA_ID
        ("a170", [FALSE, FALSE]),                         // CKA_MODIFIABLE
        ("ace536358", [Null, CKT_NSS_TRUSTED_DELEGATOR]), // CKA_TRUST_SERVER_AUTH
        ("ace536359", [Null, CKT_NSS_MUST_VERIFY_TRUST]), // CKA_TRUST_CLIENT_AUTH
        ("ace53635a", [Null, CKT_NSS_MUST_VERIFY_TRUST]), // CKA_TRUST_CODE_SIGNING
        ("ace53635b", [Null, CKT_NSS_MUST_VERIFY_TRUST]), // CKA_TRUST_EMAIL_PROTECTION
        ("ace536360", [Null, FALSE]),                     // CKA_TRUST_STEP_UP_APPROVED
        ("ace5363b4", [Null, Blob(&hash)]),               // CKA_CERT_SHA1_HASH
        ("ace5363b5", [Null, Null]),                      // CKA_CERT_MD5_HASH
    ];
    let rows = [0, 1].map(|row| columns.map(|(_, values)| values[row]).to_vec());
    sqlite::database("nssPublic", &columns.map(|(name, _)| name), &rows)
}

/// Returns three encoded fields of an X.509 v3 certificate.
fn serial_issuer_and_subject(mut certificate: &[u8]) -> Option<[&[u8]; 3]> {
    let (_, mut signed) = take_der(&mut certificate)?;
    let (_, mut fields) = take_der(&mut signed)?;
    let [_version, serial, _algorithm, issuer, _validity, subject] =
        std::array::from_fn(|_| take_der(&mut fields));
    Some([serial?.0, issuer?.0, subject?.0])
}

/// Consumes one DER element, and returns it with and without its header.
fn take_der<'a>(input: &mut &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let (header, length) = match **input {
        [_, length @ ..=0x7f, ..] => (2, length.into()),
        [_, 0x81, length, ..] => (3, length.into()),
        [_, 0x82, high, low, ..] => (4, u16::from_be_bytes([high, low])),
        _ => return None,
    };
    let element = input.split_off(..header + usize::from(length))?;
    Some((element, &element[header..]))
}

/// Adds the database to the module list in `home`. The caller must have the credentials of that user.
pub(super) fn register(home: &Path, database_dir: &Path) -> io::Result<()> {
    let dirs = USER_DIRS.map(|dir| home.join(dir));
    let dir = dirs.iter().find(|dir| dir.is_dir()).unwrap_or(&dirs[0]);
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let mut options = OpenOptions::new();
    options.read(true).append(true).create(true).mode(0o600).custom_flags(nix::libc::O_NONBLOCK);
    let mut list = options.open(dir.join("pkcs11.txt"))?;
    let mut modules = String::new();
    (&list).take(MODULE_LIST_BYTES_MAX).read_to_string(&mut modules)?;
    let location = format!("configdir='sql:{}'", database_dir.display());
    if modules.contains(&location) {
        return Ok(());
    }
    let separator = if modules.is_empty() || modules.ends_with("\n\n") { "" } else { "\n\n" };
    let parameters = format!("{location} tokenDescription='Atoll' flags=readOnly,noKeyDB");
    list.write_all(
        format!("{separator}library=libsoftokn3.so\nname=Atoll\nparameters={parameters}\n\n").as_bytes(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn module_is_appended_once_to_an_existing_list() {
        let home = tempfile::tempdir().unwrap();
        let list = home.path().join(USER_DIRS[1]).join("pkcs11.txt");
        fs::create_dir_all(list.parent().unwrap()).unwrap();
        fs::write(&list, "name=own").unwrap();

        for _ in 0..2 {
            register(home.path(), Path::new("/db")).unwrap();
        }

        let modules = fs::read_to_string(list).unwrap();
        assert!(modules.starts_with("name=own\n\n") && modules.matches("sql:/db").count() == 1, "{modules}");
        assert!(!home.path().join(USER_DIRS[0]).exists());
    }
}

#[cfg(test)]
mod clients {
    use std::process::Command;

    use super::*;

    const CREATE_CERTIFICATES: &str = "
        new='-x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 9'
        openssl req $new -subj /CN=CA -keyout ca.key -out ca.pem
        openssl x509 -in ca.pem -outform der -out ca.der
        openssl req $new -subj /CN=localhost -keyout server.key -out server.pem -CA ca.pem -CAkey ca.key \
            -addext subjectAltName=DNS:localhost -addext basicConstraints=CA:FALSE";
    const LOAD_PAGE: &str = "
        ip link set lo up
        openssl s_server -accept 127.0.0.1:443 -cert server.pem -key server.key -www >/dev/null 2>&1 &
        trap \"kill $!\" EXIT
        until ss -ltn | grep -q :443; do kill -0 $!; sleep 0.05; done
        timeout 300 \"$ATOLL_CHROMIUM\" --headless --no-sandbox --disable-gpu --dump-dom https://localhost";

    #[test]
    #[ignore = "deploy/test.sh clients"]
    fn chromium_trusts_the_ca_once_it_is_registered() {
        let temp = tempfile::tempdir().unwrap();
        let home = temp.path();
        let run = |script| {
            let mut shell = Command::new("unshare");
            let output =
                shell.args(["--net", "sh", "-ec", script]).env("HOME", home).current_dir(home).output();
            format!("{:?}", output.unwrap())
        };
        run(CREATE_CERTIFICATES);
        let before = run(LOAD_PAGE);
        assert!(before.contains("ERR_CERT_AUTHORITY_INVALID"), "{before}");

        let database = build_database(&fs::read(home.join("ca.der")).unwrap()).unwrap();
        fs::write(home.join("cert9.db"), database).unwrap();
        register(home, home).unwrap();

        let after = run(LOAD_PAGE);
        assert!(after.contains("Ciphers supported in s_server"), "{after}");
    }
}
