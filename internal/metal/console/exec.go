package console

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"time"

	"golang.org/x/crypto/ssh"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/metal/vm"
)

// stopCheckInterval is how often a session checks that its VM still runs on this host.
const stopCheckInterval = 2 * time.Second

// startProxy returns a session in which the viewer speaks SSH, and uses the login of guest without
// authenticating again. SSH has its own flow control, so the WebSocket keeps answering pings while a
// command does not read its input or the viewer does not read the output.
func startProxy(guest *ssh.Client) (session, error) {
	hostKey, _, err := sessionKey()
	if err != nil {
		return session{}, err
	}
	config := &ssh.ServerConfig{NoClientAuth: true}
	config.AddHostKey(hostKey)
	outer, inner := net.Pipe()
	closeAll := func() {
		_ = outer.Close()
		_ = guest.Close()
	}
	return session{
		output: func(ctx context.Context, s *socket) error {
			var proxy sync.WaitGroup
			defer proxy.Wait()
			defer closeAll()
			defer context.AfterFunc(ctx, closeAll)()
			proxy.Go(func() { serveProxy(inner, config, guest) })
			return relay(ctx, outer, s)
		},
		input: func(_ context.Context, data []byte) error {
			_, err := outer.Write(data)
			return err
		},
		resize: func(terminalSize) error { return errProtocol },
		close:  closeAll,
	}, nil
}

// serveProxy passes the viewer's channels on to the guest until conn is closed.
func serveProxy(conn net.Conn, config *ssh.ServerConfig, guest *ssh.Client) {
	defer conn.Close()
	_, channels, requests, err := ssh.NewServerConn(conn, config)
	if err != nil {
		return
	}
	var wg sync.WaitGroup
	wg.Go(func() { ssh.DiscardRequests(requests) })
	for offered := range channels {
		if offered.ChannelType() != "session" {
			_ = offered.Reject(ssh.UnknownChannelType, "only sessions are supported")
			continue
		}
		guestChannel, guestRequests, err := guest.OpenChannel("session", nil)
		if err != nil {
			_ = offered.Reject(ssh.ConnectionFailed, "the guest did not open a session: "+reason(err))
			continue
		}
		wg.Go(func() { proxyChannel(offered, guestChannel, guestRequests) })
	}
	wg.Wait()
}

// proxyChannel copies data and requests both ways. The viewer's channel is closed only after all of the
// guest's output and its exit status have been sent.
func proxyChannel(offered ssh.NewChannel, guest ssh.Channel, guestRequests <-chan *ssh.Request) {
	viewer, viewerRequests, err := offered.Accept()
	if err != nil {
		_ = guest.Close()
		ssh.DiscardRequests(guestRequests)
		return
	}
	var (
		input, output sync.WaitGroup
		// replying keeps a quick command from closing the channel before the request to run it is answered.
		replying sync.Mutex
	)
	input.Go(func() {
		_, _ = io.Copy(guest, viewer)
		_ = guest.CloseWrite()
	})
	input.Go(func() {
		for r := range viewerRequests {
			replying.Lock()
			forwardRequest(r, guest)
			replying.Unlock()
		}
		_ = guest.Close()
	})
	output.Go(func() { _, _ = io.Copy(viewer, guest) })
	output.Go(func() { _, _ = io.Copy(viewer.Stderr(), guest.Stderr()) })
	for r := range guestRequests {
		forwardRequest(r, viewer)
	}
	output.Wait()
	replying.Lock()
	_ = viewer.Close()
	replying.Unlock()
	input.Wait()
}

func forwardRequest(r *ssh.Request, to ssh.Channel) {
	ok, _ := to.SendRequest(r.Type, r.WantReply, r.Payload) // ok is false after an error
	_ = r.Reply(ok, nil)
}

// whileRunning makes sess disconnect from the guest once the VM of r has stopped, restarted or left the
// host. Such a guest does not close its connections.
func (b *Broker) whileRunning(sess session, r *vm.Record, guest *ssh.Client) session {
	output := sess.output
	sess.output = func(ctx context.Context, s *socket) error {
		var watcher sync.WaitGroup
		defer watcher.Wait()
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		watcher.Go(func() {
			b.awaitStop(ctx, r)
			_ = guest.Close()
		})
		return output(ctx, s)
	}
	return sess
}

func (b *Broker) awaitStop(ctx context.Context, r *vm.Record) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(stopCheckInterval):
		}
		now, err := vm.Load(ctx, b.cfg.Store, r.Name)
		if errors.Is(err, vm.ErrNotFound) || (err == nil && processEnded(r, now)) {
			return
		}
	}
}

func processEnded(before, now *vm.Record) bool {
	first, last := before.Status.StartedAt, now.Status.StartedAt
	restarted := first != nil && last != nil && !first.Equal(*last)
	return restarted || now.Status.State == metalv1.StateStopped
}
