package bento

import (
	"context"
	"errors"
	"path/filepath"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/warpstreamlabs/bento/public/service"

	"freehold.dev/freehold/internal/agent/engine/tail"
)

var errPollInterval = errors.New("poll_interval: must be positive")

// fileTail replaces Bento's file_tail input, which ignores acknowledgments, cannot start at an offset,
// and skips the last lines of a rotated file.
type fileTail struct {
	config tail.Config
	// reader is nil while disconnected.
	reader atomic.Pointer[tail.Reader]
}

func registerFileTail(env *service.Environment, stateDir string, noteLoss func(stage, cause string)) error {
	spec, err := copySpec(env.GetInputConfig, "file_tail")
	if err != nil {
		return err
	}
	return env.RegisterInput("file_tail", spec, func(conf *service.ParsedConfig, res *service.Resources) (_ service.Input, err error) {
		config := tail.Config{
			Path:         getField(&err, conf.FieldString, "path"),
			StateDir:     filepath.Join(stateDir, "tail"),
			FromEnd:      getField(&err, conf.FieldString, "start_position") == "end",
			PollInterval: getField(&err, conf.FieldDuration, "poll_interval"),
			Logger:       res.Logger(),
			OnLoss: func(err error) {
				noteLoss("input (file_tail)", err.Error())
			},
		}
		switch {
		case err != nil:
			return nil, err
		case config.PollInterval <= 0:
			return nil, errPollInterval
		case stateDir == "":
			return nil, errors.New("file_tail needs a state directory")
		}
		return service.AutoRetryNacksToggled(conf, &fileTail{config: config})
	})
}

func (f *fileTail) Connect(context.Context) error {
	r, err := tail.Open(f.config)
	f.reader.Store(r)
	return err
}

func (f *fileTail) Read(ctx context.Context) (*service.Message, service.AckFunc, error) {
	r := f.reader.Load()
	if r == nil {
		return nil, nil, service.ErrNotConnected
	}
	line, err := r.Next(ctx)
	if err != nil {
		return nil, nil, err
	}
	message := service.NewMessage(line.Text)
	message.MetaSetMut("file_tail_path", f.config.Path)
	message.MetaSetMut("file_tail_position", strconv.FormatInt(line.End, 10))
	return message, func(_ context.Context, rejection error) error {
		// Only auto_replay_nacks: false lets a rejection get here, and asks for the line to be dropped.
		// Keep it if the stream is stopping, which may be the cause.
		if rejection == nil || ctx.Err() == nil {
			line.Ack()
		}
		return nil
	}, nil
}

func (f *fileTail) Close(context.Context) error {
	if r := f.reader.Swap(nil); r != nil {
		if err := r.Close(); err != nil {
			f.config.Logger.Errorf("%v; the next run will repeat lines", err) // Bento ignores the result
		}
	}
	return nil
}

// checkFileTail validates c and adds its path to tailed.
func (p *pipeline) checkFileTail(c *instance, tailed map[string]bool) {
	if d, err := time.ParseDuration(text(c.config, "poll_interval")); err == nil && d <= 0 {
		p.errorf(lookup(c.config, "poll_interval"), "%v", errPollInterval)
	}
	n := lookup(c.config, "path")
	if n == nil || p.unchecked[n] {
		return
	}
	path := filepath.Clean(n.Value)
	if tailed[path] {
		p.errorf(n, "path: %.100q is already tailed, and a stream has one position for each path: use one input with a broker output", path)
	}
	tailed[path] = true
}
