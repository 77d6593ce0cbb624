// Parses URLs and credentials. Errors do not quote the URL, which may contain a secret.

import { existsSync, readFileSync } from "node:fs";
import { homedir } from "node:os";
import { ConfigError, describe } from "./errors";
import { type AccessToken, parseToken, type PemFiles, readPemFiles } from "./tls";
import type { ClientOptions } from "./types";

/** `lockkeeper lock` passes its command a URL file under `/proc`. */
const PRIVATE_FILE_ADVICE = ". Only the running command of `lockkeeper lock` or `once` can read "
  + "this file; set LOCKKEEPER_URL to the file's contents";

export interface Endpoint {
  label: string;
  host: string;
  port: number;
}

export interface Target {
  endpoints: Endpoint[];
  token?: AccessToken;
  files?: PemFiles;
}

export function loadTarget(text: string, options: ClientOptions): Target {
  try {
    const url = parseUrl(followFile(text.trim()));
    const { accessToken, accessTokenFile: file, tls = url.tls } = options;
    const token = accessToken ?? (file === undefined ? url.token : readLine(file));
    if (token !== undefined && tls !== undefined) {
      throw new ConfigError("use either an access token or TLS files, not both");
    }
    return {
      endpoints: url.endpoints,
      token: token === undefined ? undefined : parseToken(token.trim()),
      files: tls === undefined ? undefined : readPemFiles(tls),
    };
  } catch (error) {
    if (error instanceof ConfigError) throw error;
    const advice = text.startsWith("file:/proc/") ? PRIVATE_FILE_ADVICE : "";
    throw new ConfigError(`cannot load the URL or its credentials: ${describe(error)}${advice}`);
  }
}

function followFile(url: string): string {
  if (!url.startsWith("file:")) return url;
  const line = readLine(parsePath(url.replace(/^file:(\/\/)?/, "")));
  return line.replace(/^(export\s+)?(LOCKKEEPER_URL=)?["']*|["']+$/g, "");
}

function parseUrl(url: string): { endpoints: Endpoint[]; token?: string; tls?: string } {
  const parts = /^lockkeeper:\/\/(?:([^?]*)@)?([^?]*?)\/?(?:\?(.*))?$/s.exec(url);
  if (!parts) {
    const scheme = /^([a-z+]{1,20}(?=:\/\/)|(embedded|file|unix)(?=:))/i.exec(url)?.[0];
    throw invalid(scheme ? `the scheme "${scheme}" is not supported` : "it has no scheme");
  }
  const [, token, hosts = "", query = ""] = parts;
  let tls;
  for (const option of query.split("&")) {
    if (option.startsWith("tls=")) tls = parsePath(option.slice("tls=".length));
    else if (!/^(discover=(true|false))?$/.test(option)) {
      throw invalid("the only options are tls=PATH and discover=false");
    }
  }
  return { endpoints: hosts.split(",").map(parseEndpoint), token, tls };
}

function parseEndpoint(label: string): Endpoint {
  if (label.includes("lk1_")) throw invalid("an access token must be followed by @ and a server");
  const parts = /^(?:\[([^[\]\s/#]+)]|([^[\]\s/#:]+))(?::(\d+))?$/.exec(label);
  const host = parts?.[1] ?? parts?.[2];
  if (!host) throw invalid("a server must be written as host, host:port or [IPv6 address]:port");
  const port = Number(parts?.[3] ?? 2379);
  if (port < 1 || port > 65_535) throw invalid("a port must be a number from 1 to 65535");
  return { label, host, port };
}

function parsePath(path: string): string {
  if (!path) throw invalid("a path is missing");
  // No shell has expanded a path inside a URL.
  return existsSync(path) ? path : path.replace(/^(~|\$HOME|\$\{HOME})(?=\/)/, () => homedir());
}

function readLine(path: string): string {
  const lines = readFileSync(path, "utf8").split("\n").map((line) => line.trim());
  const [line, extra] = lines.filter((line) => line && !line.startsWith("#"));
  if (!line || extra) throw new ConfigError(`${path} must have exactly one line besides comments`);
  return line;
}

function invalid(why: string): ConfigError {
  return new ConfigError(`invalid URL: ${why}; use lockkeeper://host:port[,host:port...] `
    + "or file:/path/to/a/url");
}
