//! Tests of the protocol front ends, which exchange raw bytes with an in-process server over
//! sockets.

mod access;
mod attended;
mod bad_requests;
mod config;
mod consul;
mod detached;
mod etcd;
mod fairness;
mod harness;
mod http;
mod large_responses;
mod lifecycle;
mod load;
mod openings;
mod sessions;
mod web;
mod zookeeper;
