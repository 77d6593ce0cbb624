package lockkeeper

import (
	"errors"
	"fmt"
	"regexp"
)

// Code is a stable error code. Test for one with [errors.Is]. Servers also report codes that have
// no constant here, such as Code("LK-CLOCKS-DIFFER").
type Code string

// The common error codes.
const (
	ErrBusy           Code = "LK-BUSY"             // The lock is held, and the call does not wait.
	ErrTimeout        Code = "LK-TIMEOUT"          // The lock was still held at the wait limit.
	ErrLost           Code = "LK-LOST"             // Another client may now hold the lock.
	ErrRevoked        Code = "LK-REVOKED"          // An operator requested the lock's release.
	ErrClosed         Code = "LK-CLOSED"           // The client is closed, or the lease released.
	ErrUnavailable    Code = "LK-UNAVAILABLE"      // Any outage. It also matches the next two.
	ErrUnreachable    Code = "LK-UNREACHABLE"      // No server responded.
	ErrNoQuorum       Code = "LK-NO-QUORUM"        // The server cannot reach a majority.
	ErrUnknownOutcome Code = "LK-UNKNOWN-OUTCOME"  // The request may have taken effect.
	ErrInterrupted    Code = "LK-ONCE-INTERRUPTED" // A run may be partly done.
	ErrOtherInput     Code = "LK-OTHER-INPUT"      // The key was used with a different input.
	ErrOtherSchedule  Code = "LK-OTHER-SCHEDULE"   // The key has a different schedule.
	ErrLateCall       Code = "LK-LATE-CALL"        // The call is nearer to the next scheduled time.
	ErrPaused         Code = "LK-PAUSED"           // An operator has paused the job. Do not retry.
	ErrNoResult       Code = "LK-NO-RESULT"        // The job has no usable result.
	ErrFull           Code = "LK-FULL"             // A quota or capacity limit is reached.
	ErrDenied         Code = "LK-DENIED"           // The credentials do not allow the call.
	ErrBadRequest     Code = "LK-BAD-REQUEST"      // A name, number or input is invalid.
	ErrUsage          Code = "LK-USAGE"            // The call is not valid at this point.
	ErrConfig         Code = "LK-CONFIG"           // The URL or a setting is invalid.
	ErrUnsupported    Code = "LK-UNSUPPORTED"      // The server is too old.
	ErrProtocol       Code = "LK-PROTOCOL"         // The address does not serve the HTTP API.
)

func (c Code) Error() string { return string(c) }

// Error is the type of all errors that originate in this package.
type Error struct {
	Code    Code
	Message string
	// Interrupted has the fencing tokens of the attempts that caused [ErrInterrupted].
	Interrupted []uint64

	cause error
}

func (e *Error) Error() string { return fmt.Sprintf("lockkeeper: %s [%s]", e.Message, e.Code) }

// Unwrap returns the underlying error, such as that of work whose lock was lost.
func (e *Error) Unwrap() error { return e.cause }

// Is reports whether target is the error's [Code].
func (e *Error) Is(target error) bool {
	isOutage := e.Code == ErrUnreachable || e.Code == ErrNoQuorum || e.Code == "LK-SILENT"
	return target == e.Code || target == ErrUnavailable && isOutage
}

var secrets = regexp.MustCompile(`(lkh?1_)[\w-]+`)

// errorf formats an error like [fmt.Errorf], and redacts access tokens and handles.
func errorf(code Code, format string, args ...any) *Error {
	err := fmt.Errorf(format, args...)
	message := secrets.ReplaceAllString(err.Error(), "${1}...")
	return &Error{Code: code, Message: message, cause: errors.Unwrap(err)}
}

func errClosed() error { return errorf(ErrClosed, "the client is closed") }

// Undone marks an error of a job's work as having had no effect, so that the next caller of [Once]
// runs the job. Undone(nil) is nil.
func Undone(err error) error {
	if err == nil {
		return nil
	}
	return &undone{error: err}
}

type undone struct{ error }

func (u *undone) Unwrap() error { return u.error }

// recorded hides a wrapped [Undone] mark from an enclosing job, which may have had effects.
type recorded struct{ error }

func (r *recorded) Unwrap() error { return r.error }

// takeUndone removes the mark of [Undone]. It does not search joined errors, because the mark
// describes only one of them.
func takeUndone(err error) (bool, error) {
	if mark, ok := err.(*undone); ok {
		_, inner := takeUndone(mark.error)
		return true, inner
	}
	for inner := err; inner != nil; inner = errors.Unwrap(inner) {
		switch inner.(type) {
		case *undone:
			return true, &recorded{err}
		case *recorded:
			return false, err
		}
	}
	return false, err
}
