package machineapi

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/siderolabs/talos/pkg/machinery/client"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Every [*Error] wraps one of these reasons.
var (
	// ErrUnreachable means that the machine did not respond in time or is not ready.
	ErrUnreachable = errors.New("unreachable")
	// ErrUnauthorized means that authentication failed: the machine belongs to another cluster, or
	// the client is of the wrong kind for its mode.
	ErrUnauthorized = errors.New("not authorized")
	// ErrUnknownCA is the case of ErrUnauthorized in which the cluster's CA did not sign the machine's
	// certificate: the machine is in maintenance mode, or belongs to another cluster.
	ErrUnknownCA = fmt.Errorf("%w: unknown CA", ErrUnauthorized)
	// ErrRefused means that the machine received the request and rejected it.
	ErrRefused = errors.New("refused")
)

// Error describes a failed call.
type Error struct {
	// Address is the machine's "host:port".
	Address string
	// Op is the operation that failed.
	Op string
	// Reason is ErrUnreachable, ErrUnauthorized, ErrUnknownCA or ErrRefused.
	Reason error
	// Message explains the cause to an operator.
	Message string
	// Err is the underlying error.
	Err error
}

func (e *Error) Error() string {
	return fmt.Sprintf("%s: machine %s: %s", e.Op, e.Address, e.Message)
}

// Unwrap returns the reason and the underlying error.
func (e *Error) Unwrap() []error { return []error{e.Reason, e.Err} }

// IsNotControlPlane reports whether [Client.Bootstrap] failed because the machine is a worker. Talos
// uses the same status code for temporary conditions, so only its message tells them apart.
func IsNotControlPlane(err error) bool {
	return client.StatusCode(err) == codes.FailedPrecondition && strings.Contains(statusMessage(err), "control plane")
}

// classify wraps err in an [*Error]. If ctx was canceled, it returns the cancellation cause
// instead.
func (c *Client) classify(ctx context.Context, op string, err error) error {
	if err == nil {
		return nil
	}
	if errors.Is(context.Cause(ctx), context.Canceled) {
		return context.Cause(ctx)
	}
	e := &Error{Address: c.address, Op: op, Err: err}
	e.Message, e.Reason = c.explain(err)
	return e
}

func (c *Client) explain(err error) (message string, reason error) {
	if wrong, ok := errors.AsType[*WrongMachineError](err); ok {
		return wrong.Error(), ErrUnreachable
	}
	code := client.StatusCode(err)
	if errors.Is(err, context.DeadlineExceeded) {
		code = codes.DeadlineExceeded
	}
	transportErr := c.last.get()
	switch code {
	case codes.Unavailable, codes.DeadlineExceeded:
		return c.explainTransport(transportErr, code, err)
	case codes.Unauthenticated, codes.PermissionDenied:
		return "permission denied: " + statusMessage(err), ErrUnauthorized
	default:
		return statusMessage(err), ErrRefused
	}
}

// explainTransport explains an unavailable or timed-out call using the last connection error.
func (c *Client) explainTransport(transportErr error, code codes.Code, err error) (message string, reason error) {
	var (
		unknown  x509.UnknownAuthorityError
		hostname x509.HostnameError
		invalid  x509.CertificateInvalidError
	)
	switch {
	case errors.As(transportErr, &unknown):
		return "certificate is not signed by this cluster's CA: the machine is in maintenance mode or belongs to another cluster, " +
			`or the CA was replaced (see --adopt in "freehold rotate tenant --help")`, ErrUnknownCA
	case errors.As(transportErr, &hostname):
		return fmt.Sprintf("certificate is not valid for this address (%v): add the address to machine.certSANs in a config patch", hostname), ErrUnauthorized
	case errors.As(transportErr, &invalid) && invalid.Reason == x509.Expired && time.Now().After(invalid.Cert.NotAfter):
		return fmt.Sprintf("certificate expired at %s: check the clocks of the machine and this server; "+
			"a worker has to reach port 50001 of the control plane to renew it, and needs a power cycle "+
			"if the Kubernetes CA or the trustd token has changed since it booted", invalid.Cert.NotAfter.Format(time.RFC3339)), ErrUnauthorized
	case errors.As(transportErr, &invalid):
		return fmt.Sprintf("invalid certificate (%v): check the clocks of the machine and this server", invalid), ErrUnauthorized
	case transportErr != nil && isAlert(transportErr) && c.secured:
		return fmt.Sprintf("client certificate rejected (%v): the machine belongs to another cluster, or the certificate has expired", transportErr), ErrUnauthorized
	case transportErr != nil && isAlert(transportErr):
		return fmt.Sprintf("client certificate required (%v): the machine is not in maintenance mode", transportErr), ErrUnauthorized
	case transportErr != nil:
		return "unreachable: " + transportErr.Error(), ErrUnreachable
	case code == codes.DeadlineExceeded:
		return "request timed out", ErrUnreachable
	default:
		return "unreachable: " + statusMessage(err), ErrUnreachable
	}
}

// statusMessage returns the message of a gRPC error without the code prefix.
func statusMessage(err error) string {
	if st := client.Status(err); st != nil {
		return st.Message()
	}
	if st, ok := status.FromError(err); ok {
		return st.Message()
	}
	return err.Error()
}
