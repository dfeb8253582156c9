package delivery

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"time"
)

// Subcommand is the argument with which [Send] starts the running program, which must then call [Main].
const Subcommand = "notify-send"

// Timeout limits a delivery. It is below the time for which clients wait for the result of a test.
const Timeout = 20 * time.Second

// Func delivers a message to a URL. It returns when ctx is done, if not before.
type Func func(ctx context.Context, url string, m Message) error

type request struct {
	URL     string
	Message Message
}

// Send is a [Func] that uses a child process. Killing it ends an attempt at a service that hangs,
// whatever the library is doing, so that no connection or goroutine remains in the server.
func Send(ctx context.Context, url string, m Message) error {
	ctx, cancel := context.WithTimeout(ctx, Timeout)
	defer cancel()
	input, err := json.Marshal(request{url, m})
	if err != nil {
		return fmt.Errorf("encode the message: %w", err)
	}
	cmd := exec.CommandContext(ctx, "/proc/self/exe", Subcommand)
	cmd.Stdin = bytes.NewReader(input) // other users can read a process's arguments
	// Standard error is discarded, because the library's log and a stack trace could contain the URL.
	var output bytes.Buffer
	cmd.Stdout = &output
	switch err := cmd.Run(); {
	case err == nil:
		return nil
	case errors.Is(ctx.Err(), context.DeadlineExceeded):
		return fmt.Errorf("the service did not accept the message within %s", Timeout)
	case output.Len() > 0:
		return errors.New(output.String())
	default:
		return fmt.Errorf("run the process that delivers the message: %w", err)
	}
}

// Main delivers the message on standard input, prints any error, and returns the exit code.
func Main() int {
	time.AfterFunc(2*Timeout, func() { os.Exit(1) }) // in case the server has been killed
	var r request
	err := json.NewDecoder(os.Stdin).Decode(&r)
	if err == nil {
		err = send(r.URL, r.Message)
	}
	if err != nil {
		_, _ = fmt.Fprint(os.Stdout, err)
		return 1
	}
	return 0
}
