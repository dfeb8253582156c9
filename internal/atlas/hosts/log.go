package hosts

import (
	"context"
	"fmt"
	"net/http"
	"time"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/atlas"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

const logTimeout = 10 * time.Second

type (
	logInput struct {
		Name string `path:"name" doc:"The name of the host."`
	}
	logOutput struct{ Body meta.ProcessLog }
)

// RegisterLog adds the route that returns the log of a host's metald.
func RegisterLog(api *rest.API, s store.Store, connect atlas.Connect) {
	op := rest.Operation{
		Method: http.MethodGet, Path: "/api/v1/hosts/{name}/log", ID: "get-host-log", Access: rest.Admin, Tags: []string{"Hosts"},
		Summary: "Get the recent log of a host's metald", Description: "Returns 503 if the host does not provide it within ten seconds.",
	}
	rest.Register(api, op, func(ctx context.Context, in *logInput) (*logOutput, error) {
		var host *atlas.Host
		err := s.View(ctx, func(r store.Reader) (err error) {
			host, err = atlas.Hosts.Get(r, in.Name)
			return err
		})
		if err != nil {
			return nil, fmt.Errorf("host %q: %w", resource.Truncate(in.Name), err)
		}
		ctx, cancel := context.WithTimeout(ctx, logTimeout)
		defer cancel()
		log, err := connect(host).Log(ctx)
		if err != nil {
			return nil, rest.Unavailable("read the log of host %s: %.500v", host.Name, err)
		}
		return &logOutput{*log}, nil
	})
}
