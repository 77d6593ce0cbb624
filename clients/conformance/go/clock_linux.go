package main

import (
	"syscall"
	"unsafe"
)

// monotonicNanos reads CLOCK_MONOTONIC, whose absolute value package time does not expose.
func monotonicNanos() int64 {
	const clockMonotonic = 1
	var now syscall.Timespec
	syscall.RawSyscall(syscall.SYS_CLOCK_GETTIME, clockMonotonic, uintptr(unsafe.Pointer(&now)), 0)
	return now.Nano()
}
