package api

import (
	"context"
	"net/http"

	"github.com/danielgtaylor/huma/v2"
	"golang.org/x/net/http/httpguts"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/rest"
)

func (s *Server) registerConsole() {
	rest.Register(s.api, route("Virtual machines", http.MethodGet, vmPath+"/log", "get-serial-log", 0, "Read the output of the serial port",
		"Returns up to 256 KiB of the last 8 MiB, also for a VM that is not running."), s.getSerialLog)
	s.api.Handle(route("Virtual machines", http.MethodGet, vmPath+"/console", "open-console", http.StatusSwitchingProtocols, "Open a console",
		"Upgrades to a WebSocket. Binary messages carry terminal data in both directions. "+
			`To resize the terminal, send a text message such as {"resize":{"cols":80,"rows":24}}.`),
		http.HandlerFunc(s.openConsole))
	doc := s.api.OpenAPI().Paths[vmPath+"/console"].Get
	doc.Parameters[0].Description = "The ID of the virtual machine."
	doc.Parameters = append(doc.Parameters,
		&huma.Param{
			Name: "mode", In: "query",
			Description: "tty attaches to the serial console, replays its scrollback and stays open across VM restarts. ssh opens a new root shell. exec carries an SSH connection that is logged in as root. vnc carries the display as RFB.",
			Schema:      &huma.Schema{Type: "string", Enum: []any{metalv1.ConsoleTTY, metalv1.ConsoleSSH, metalv1.ConsoleExec, metalv1.ConsoleVNC}, Default: metalv1.ConsoleTTY},
		},
		&huma.Param{
			Name: metalv1.ConsoleTokenHeader, In: "header", Required: true,
			Description: "A single-use token for this VM and mode.",
			Schema:      &huma.Schema{Type: "string"},
		})
	doc.Responses["101"] = &huma.Response{Description: "The connection was upgraded to a WebSocket."}
}

func (s *Server) openConsole(w http.ResponseWriter, r *http.Request) {
	viewer, err := s.consoleHandler(r)
	if err != nil {
		s.api.Fail(w, r, err)
		return
	}
	viewer.ServeHTTP(w, r)
}

func (s *Server) consoleHandler(r *http.Request) (http.Handler, error) {
	mode, err := consoleMode(r)
	if err != nil {
		return nil, err
	}
	grant, err := s.Tokens.Redeem(r.Context(), r.Header.Get(metalv1.ConsoleTokenHeader), r.PathValue("id"), mode)
	if err != nil {
		return nil, err
	}
	if r.ProtoMajor != 1 ||
		!httpguts.HeaderValuesContainsToken(r.Header["Connection"], "upgrade") ||
		!httpguts.HeaderValuesContainsToken(r.Header["Upgrade"], "websocket") {
		return nil, rest.BadRequest("the console requires a WebSocket upgrade over HTTP/1.1")
	}
	if _, err := s.VMs.Get(r.Context(), grant.VM); err != nil {
		return nil, err
	}
	return s.Consoles.Open(r.Context(), grant)
}

func consoleMode(r *http.Request) (metalv1.ConsoleMode, error) {
	query := r.URL.Query()
	if !query.Has("mode") {
		return metalv1.ConsoleTTY, nil
	}
	if mode := metalv1.ConsoleMode(query.Get("mode")); mode.Valid() {
		return mode, nil
	}
	return "", rest.Invalid(rest.Cause{Field: "mode", Message: "must be exec, vnc, tty or ssh"})
}

type logInput struct {
	VMPath
	Offset int64 `query:"offset" doc:"Where to start, in bytes. An offset beyond the end starts at the beginning."`
	Tail   int   `query:"tail" default:"-1" doc:"Unless negative, start this many lines before the end instead."`
}

type logOutput struct{ Body metalv1.SerialLog }

func (s *Server) getSerialLog(ctx context.Context, in *logInput) (*logOutput, error) {
	if in.Offset < 0 {
		return nil, rest.Invalid(rest.Cause{Field: "offset", Message: "must not be negative"})
	}
	if _, err := s.VMs.Get(ctx, in.ID); err != nil {
		return nil, err
	}
	page, err := s.Consoles.ReadLog(in.ID, in.Offset, in.Tail)
	if err != nil {
		return nil, err
	}
	return &logOutput{page}, nil
}
