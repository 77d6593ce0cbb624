// Derives TLS settings from an access token or from PEM files.

import { createHash, createPrivateKey, X509Certificate } from "node:crypto";
import { existsSync, readFileSync, statSync } from "node:fs";
import { isIP, type LookupFunction } from "node:net";
import { join } from "node:path";
import tls from "node:tls";
import { ConfigError } from "./errors";
import { race } from "./waits";

/** The name in every server certificate that a cluster CA issues. */
const SERVER_NAME = "server.lockkeeper.internal";
const HANDSHAKE_TIMEOUT_MS = 10_000;

export interface AccessToken {
  secret: string;
  fingerprint: string;
  checksHost: boolean;
}

export interface PemFiles {
  pem: { ca: string; cert?: string; key?: string };
  checksHost: boolean;
}

const sha256 = (bytes: Buffer) => createHash("sha256").update(bytes).digest();
const isClusterCa = (ca: X509Certificate) => /^CN=Lockkeeper cluster /m.test(ca.subject);

/** A token has flags (1 byte), the CA fingerprint (16), a secret (16) and a checksum (3). */
export function parseToken(secret: string): AccessToken {
  const bytes = Buffer.from(secret.slice(4), "base64url");
  const checksum = sha256(bytes.subarray(0, 33)).subarray(0, 3);
  if (!/^lk1_[\w-]{48}$/.test(secret) || !checksum.equals(bytes.subarray(33))) {
    throw new ConfigError("the access token is incomplete or mistyped; copy it again");
  }
  const flags = bytes.readUInt8(0);
  if (flags > 1) throw new ConfigError("the access token requires a newer version of this library");
  return { secret, fingerprint: bytes.toString("hex", 1, 17), checksHost: flags === 1 };
}

export function readPemFiles(path: string): PemFiles {
  if (!statSync(path).isDirectory()) {
    const all = readCertificates(path);
    // The key in a cluster's file belongs to the CA, and is not a client's key.
    const [leaf, key] = findKey(all.filter((it) => !isClusterCa(it)), path) ?? [];
    const others = all.filter((it) => it !== leaf);
    return pemFiles(others, leaf && [leaf, ...others], key);
  }
  const authorities = readCertificates(join(path, "ca.crt"));
  const [chainFile, keyFile] = [join(path, "tls.crt"), join(path, "tls.key")];
  if (!existsSync(chainFile) && !existsSync(keyFile)) return pemFiles(authorities);
  const chain = readCertificates(chainFile);
  const [, key] = findKey(chain.slice(0, 1), keyFile) ?? [];
  if (!key) throw new ConfigError(`${keyFile} contains no private key that matches tls.crt`);
  return pemFiles(authorities, chain, key);
}

function pemFiles(authorities: X509Certificate[], chain?: X509Certificate[], key?: string) {
  // Without a CA, Node.js would trust the public ones.
  if (authorities.length === 0) throw new ConfigError("the TLS file contains no CA certificate");
  const pem = { ca: authorities.join(""), cert: chain?.join(""), key };
  return { pem, checksHost: !authorities.every(isClusterCa) };
}

function readSections(path: string, label: string): string[] {
  const section = new RegExp(`-----BEGIN ${label}-----.*?-----END ${label}-----`, "gs");
  return readFileSync(path, "utf8").match(section) ?? [];
}

function readCertificates(path: string): X509Certificate[] {
  const sections = readSections(path, "CERTIFICATE");
  if (sections.length === 0) throw new ConfigError(`${path} contains no PEM certificate`);
  return sections.map((section) => new X509Certificate(section));
}

function findKey(certificates: X509Certificate[], path: string) {
  for (const key of readSections(path, "[A-Z ]*PRIVATE KEY")) {
    if (key.includes("ENCRYPTED")) throw new ConfigError(`decrypt the private key in ${path}`);
    const leaf = certificates.find((it) => it.checkPrivateKey(createPrivateKey(key)));
    if (leaf) return [leaf, key] as const;
  }
  return undefined;
}

export function tlsOptions(host: string, trust: AccessToken | PemFiles): tls.ConnectionOptions {
  const name = trust.checksHost ? host : SERVER_NAME;
  // During a CA rotation, the prefix selects the certificate from the token's CA.
  const prefix = "fingerprint" in trust && !trust.checksHost ? `${trust.fingerprint}.` : "";
  return {
    minVersion: "TLSv1.3",
    ALPNProtocols: ["http/1.1"],
    rejectUnauthorized: true,
    allowPartialTrustChain: true,
    servername: isIP(name) ? "" : prefix + name,
    checkServerIdentity: (_, certificate) => tls.checkServerIdentity(name, certificate),
  };
}

/**
 * Returns the certificate in a server's chain that has the token's fingerprint. This connection is
 * unverified and carries no data. Requests use new connections, which trust only the returned CA.
 */
export async function fetchCa(
  { host, port }: { host: string; port: number }, token: AccessToken, lookup: LookupFunction,
): Promise<string> {
  const options = { ...tlsOptions(host, token), host, port, lookup };
  const socket = tls.connect({ ...options, rejectUnauthorized: false });
  const handshake = new Promise<tls.DetailedPeerCertificate>((resolve, reject) => {
    socket.unref().on("error", reject);
    socket.on("secureConnect", () => resolve(socket.getPeerCertificate(true)));
  });
  const leaf = await race(handshake, HANDSHAKE_TIMEOUT_MS).finally(() => socket.destroy());
  if (!leaf) throw new Error("the TLS handshake timed out");
  // A root certificate is its own issuer.
  const seen = new Set([leaf]);
  for (let ca = leaf.issuerCertificate; ca && !seen.has(ca); ca = ca.issuerCertificate) {
    seen.add(ca);
    const certificate = new X509Certificate(ca.raw);
    const hash = sha256(certificate.publicKey.export({ type: "spki", format: "der" }));
    if (hash.toString("hex", 0, 16) === token.fingerprint) return certificate.toString();
  }
  throw new ConfigError(`the access token requires a different CA (${token.fingerprint})`);
}
