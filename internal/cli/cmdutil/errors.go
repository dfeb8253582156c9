package cmdutil

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"

	"freehold.dev/freehold/client"
)

var (
	// ErrReported means that the command failed and has already printed the cause.
	ErrReported = errors.New("error already reported")
	// ErrDiffers means that diff --exit-code found differences.
	ErrDiffers = errors.New("differences found")
	// ErrTimeout means that --timeout expired.
	ErrTimeout = errors.New("timed out")
)

// ExitError is an error with its own exit status.
type ExitError struct {
	Status int
	Err    error
}

func (e ExitError) Error() string { return e.Err.Error() }

func (e ExitError) Unwrap() error { return e.Err }

// UsageError is an invalid command line.
type UsageError struct{ error }

// Usagef returns a [UsageError].
func Usagef(format string, args ...any) error { return UsageError{fmt.Errorf(format, args...)} }

// PrintError prints err with its invalid fields and, where there is one, a remedy.
func PrintError(w io.Writer, err error) {
	lines := []string{err.Error()}
	if e, ok := errors.AsType[*client.Error](err); ok {
		lines = explainAPIError(err, e)
	} else if e, ok := errors.AsType[*client.ConnectError](err); ok {
		lines = explainConnectError(err, e)
	}
	_, _ = fmt.Fprintln(w, "error:", strings.Join(lines, "\n  "))
}

// explainAPIError returns the lines to print for err, which wraps e: the message, one line for each
// invalid field, and advice.
func explainAPIError(err error, e *client.Error) []string {
	message := strings.Replace(err.Error(), e.Error(), e.Message, 1)
	lines := []string{message}
	for _, c := range e.Causes {
		alreadyShown := strings.Contains(message, c.Message) && strings.Contains(message, c.Field)
		if len(e.Causes) > 1 || !alreadyShown {
			lines = append(lines, strings.TrimPrefix(c.Field+": "+c.Message, ": "))
		}
	}
	if len(lines) > 1 {
		// The server's message may end with the same causes. Cut them off, so that they appear once.
		summary, _, _ := strings.Cut(message, lines[1])
		lines[0] = strings.TrimRight(summary, ": ")
	}
	// Hub error codes are lowercase. Other reasons only restate the HTTP status.
	if e.Reason != "" && e.Reason == strings.ToLower(e.Reason) {
		lines = append(lines, fmt.Sprintf("code %s, request %s", e.Reason, cmp.Or(e.CorrelationID, "unknown")))
	}
	switch {
	case client.IsInsufficientRole(e):
		lines = append(lines, "run 'freehold whoami' to see your role; an admin can change it")
	case e.Code >= http.StatusInternalServerError && e.CorrelationID != "" && !client.IsNodeUnavailable(e):
		lines = append(lines, "for details, search the server log for request "+e.CorrelationID)
	}
	return lines
}

func explainConnectError(err error, e *client.ConnectError) []string {
	var mismatch *client.FingerprintError
	switch cert := e.Certificate(); {
	case e.Refused():
		refused := "cannot connect to " + e.Server + ": connection refused"
		if u, err := url.Parse(e.Server); err == nil && !client.IsLoopback(u.Hostname()) {
			return []string{refused, "check that the server is running, and its port, which is 8080 by default"}
		}
		return []string{refused, "start a local server: freehold dev", "or log in to another: freehold login https://HOST:PORT"}
	case errors.As(err, &mismatch):
		return []string{
			"the key of " + e.Server + " does not match the pinned fingerprint",
			"pinned:   sha256:" + mismatch.Want,
			"received: sha256:" + mismatch.Got,
			"The connection may be intercepted.",
			"If the server was restored from before a rotation of its key, give it the current one: freehold rotate tls-key --new-key-file FILE",
			"If it was reinstalled and prints the received fingerprint at startup, run:",
			"freehold login " + e.Server + " --fingerprint sha256:" + mismatch.Got,
		}
	case e.Untrusted() && cert != nil:
		return []string{
			e.Error(),
			"pass its CA with --certificate-authority FILE or, if the server prints this fingerprint at startup, pass",
			"--fingerprint " + client.Fingerprint(cert),
		}
	case errors.Is(err, http.ErrSchemeMismatch):
		return []string{"the server at " + e.Server + " does not use TLS", "use: " + strings.Replace(e.Server, "https://", "http://", 1)}
	}
	return []string{err.Error()}
}
