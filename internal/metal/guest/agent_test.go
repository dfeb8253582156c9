package guest

import (
	"bufio"
	"bytes"
	"errors"
	"io"
	"testing"
)

// scriptedConn returns canned input and discards writes.
type scriptedConn struct{ io.Reader }

func (scriptedConn) Write(p []byte) (int, error) { return len(p), nil }
func (scriptedConn) Close() error                { return nil }

func scriptedAgent(input []byte) *agent {
	conn := scriptedConn{bytes.NewReader(input)}
	return &agent{conn: conn, r: bufio.NewReaderSize(conn, maxReply)}
}

// For any input, the client terminates and accepts only a reply with its sync ID.
func FuzzAgentReplies(f *testing.F) {
	for _, input := range []string{
		"", "\xff", "\xff{\"return\": 42}\n", "\xff{\"return\": 41}\n\xff{\"return\": 42}\n{\"return\": {}}\n",
		"{\"return\": 42}\n", "\xff{\"error\":{\"class\":\"GenericError\",\"desc\":\"x\"}}\n", "\xff{\"return\": 42.0}\n",
		"\xff{\"return\": 1e400}\n", "\xffnull\n", "\xff{\"return\":null}\n", "\xff[]\n\xff\xff\xff\n",
		"\xff" + string(bytes.Repeat([]byte("["), maxReply)), "\xff{\"return\": 42}\n{\"error\":{}}\n",
	} {
		f.Add([]byte(input))
	}
	f.Fuzz(func(t *testing.T, input []byte) {
		a := scriptedAgent(input)
		if err := a.await(42); err != nil {
			return
		}
		if !bytes.Contains(input, []byte("42")) {
			t.Fatalf("%q accepted as a sync reply", input)
		}
		if err := a.call("guest-ping", arguments{}, &struct{}{}); err == nil && !bytes.Contains(input, []byte("return")) {
			t.Fatalf("%q accepted as success", input)
		}
	})
}

func TestAgentInputLimits(t *testing.T) {
	for name, input := range map[string][]byte{
		"noise":     bytes.Repeat([]byte("x"), 2*maxStale),
		"sentinels": bytes.Repeat([]byte{sentinel}, 2*maxStale),
		"replies":   bytes.Repeat([]byte("\xff{\"return\": 1}\n"), maxStale),
	} {
		if err := scriptedAgent(input).await(42); err == nil || errors.Is(err, io.EOF) {
			t.Errorf("%s: %v", name, err)
		}
	}
	var reply struct{}
	if err := scriptedAgent(bytes.Repeat([]byte("x"), 2*maxReply)).receive(&reply); err == nil || isConnError(err) {
		t.Errorf("oversized reply: %v", err)
	}
}
