package agent

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine/supervise"
	"freehold.dev/freehold/internal/kernel/fspath"
	"freehold.dev/freehold/internal/kernel/store"
)

// Status is the local status of an agent and its streams.
type Status struct {
	Running bool   `json:"running"`
	PID     int    `json:"pid,omitempty"`
	Version string `json:"version,omitempty"`
	NodeID  string `json:"node_id"`
	// Boot counts the agent's starts.
	Boot      int64             `json:"boot"`
	StartedAt *time.Time        `json:"started_at,omitempty"`
	Hub       LinkState         `json:"hub"`
	Labels    map[string]string `json:"labels,omitempty"`
	// Capabilities are those that the running agent reports to the hub.
	Capabilities []string `json:"capabilities,omitempty"`
	// Problem describes a node-wide error, if any.
	Problem string         `json:"problem,omitempty"`
	Streams []StreamStatus `json:"streams"`
}

func (a *agent) status() Status {
	s := Status{
		Running: true, PID: os.Getpid(), Version: a.config.Version, NodeID: a.identity.NodeID, Boot: a.core.Boot().Seq,
		StartedAt: &a.startedAt, Hub: a.link.State(), Streams: a.core.Streams(), Labels: a.driver.node.current.Load().Labels,
		Capabilities: a.config.capabilities,
	}
	metrics := a.driver.metrics()
	for i := range s.Streams {
		if m, running := metrics[s.Streams[i].StreamID]; running {
			m.Restarts = s.Streams[i].Restarts
			s.Streams[i].Metrics = m
			s.Streams[i].Backlog = cmp.Or(m.Backlog, s.Streams[i].Backlog)
		}
	}
	if err := a.core.StoreError(); err != nil {
		s.Problem = storeFailure(err).Message
	} else if left := a.core.Leftovers(); len(left) > 0 {
		s.Problem = "waiting for processes from an earlier boot to exit before starting streams"
	}
	return s
}

// listen creates the status socket. It can safely replace an existing one, because the database lock
// excludes other agents. It binds in a private directory so that nobody can connect before the mode is
// set.
func (a *agent) listen(ctx context.Context) (l net.Listener, err error) {
	staging := filepath.Join(a.config.Data, socketName+".new")
	if err := os.RemoveAll(staging); err != nil {
		return nil, fmt.Errorf("remove stale status socket: %w", err)
	}
	if err := os.Mkdir(staging, 0o700); err != nil {
		return nil, fmt.Errorf("create status socket: %w", err)
	}
	defer func() { err = errors.Join(err, os.RemoveAll(staging)) }()
	socket := filepath.Join(staging, socketName)
	l, err = fspath.Listen(ctx, socket)
	if err != nil {
		return nil, fmt.Errorf("create status socket in %s: %w", a.config.Data, err)
	}
	if err := errors.Join(os.Chmod(socket, 0o600), os.Rename(socket, filepath.Join(a.config.Data, socketName))); err != nil {
		return nil, errors.Join(fmt.Errorf("publish status socket: %w", err), l.Close())
	}
	return l, nil
}

const statusTimeout = 10 * time.Second

func (a *agent) serve(ctx context.Context, l net.Listener) {
	defer func() { _ = os.Remove(filepath.Join(a.config.Data, socketName)) }()
	for {
		conn, err := l.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil {
			wait(ctx, time.Second) // probably out of file descriptors
			continue
		}
		_ = conn.SetDeadline(time.Now().Add(statusTimeout))
		_ = json.NewEncoder(conn).Encode(a.status())
		_ = conn.Close()
	}
}

// ReadStatus returns the status of the agent that owns the data directory, or the stored state if
// it is not running. It returns ErrNotEnrolled if there is no identity.
func ReadStatus(ctx context.Context, data string) (*Status, error) {
	c := Config{Data: data, Logger: slog.New(slog.DiscardHandler)}
	if err := dataFormat.Check(c.Data); err != nil {
		return nil, err
	}
	s, err := queryStatus(ctx, data)
	if err == nil {
		return s, nil
	}
	if _, err := os.Stat(c.database()); err != nil {
		return nil, fmt.Errorf("%w (no database in %s)", ErrNotEnrolled, data)
	}
	db, openErr := c.openStore(ctx, false)
	if openErr != nil {
		return nil, fmt.Errorf("query agent: %w; open its database: %w", err, openErr)
	}
	s, err = storedStatus(ctx, db, c.runs())
	if err == nil {
		err = s.addStoredMessages(data)
	}
	return s, errors.Join(err, db.Close())
}

func queryStatus(ctx context.Context, data string) (*Status, error) {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	conn, err := fspath.Dial(ctx, filepath.Join(data, socketName))
	if err != nil {
		return nil, err
	}
	defer func() { _ = conn.Close() }()
	_ = conn.SetDeadline(time.Now().Add(statusTimeout))
	s := &Status{}
	if err := json.NewDecoder(conn).Decode(s); err != nil {
		return nil, fmt.Errorf("decode status: %w", err)
	}
	return s, nil
}

// storedStatus returns the status of a stopped agent from its database and its runs.
func storedStatus(ctx context.Context, db store.Store, runs string) (*Status, error) {
	id, err := loadIdentity(ctx, db)
	if err != nil {
		return nil, err
	}
	s := &Status{NodeID: id.NodeID, Hub: LinkState{Server: id.Server}, Streams: []StreamStatus{}}
	if id.Retired != nil {
		s.Hub.Code = id.Retired.Code
		s.Hub.Error = id.Retired.explain(id.NodeID)
	}
	err = db.View(ctx, func(r store.Reader) error {
		raw, err := r.Blob(bootBlob)
		if err == nil {
			s.Boot, _ = strconv.ParseInt(string(raw), 10, 64)
		}
		all, _, err := records.List(r, store.Query{})
		for _, rec := range all {
			stored := &stream{id: rec.Name, rec: rec.Spec, saved: rec.Spec}
			st := StreamStatus{StreamReport: stored.report(), Accepted: rec.Spec.Target}
			if slices.ContainsFunc(rec.Spec.Runs, func(token string) bool { return supervise.Running(ctx, runs, token) }) {
				st.State = hubv1.StateRunning
			} else if st.State == hubv1.StateStarting {
				st.State = hubv1.StateStopped
			}
			s.Streams = append(s.Streams, st)
		}
		return err
	})
	return s, err
}
