package streamnodes

import (
	"context"
	"debug/elf"
	"fmt"
	"net/http"
	"os"
	"time"

	"freehold.dev/freehold/internal/kernel/rest"
)

const agentPath = "/api/v1/agent-binary"

// Register adds the route from which guests download the agent.
func (s *Service) Register(api *rest.API) {
	rest.Register(api, rest.Operation{
		Method: http.MethodGet, Path: agentPath, ID: "download-agent", Access: rest.Public,
		Summary: "Download freehold-agent", Tags: []string{"System"}, Produces: "application/octet-stream", MaxDuration: 30 * time.Minute,
		Description: "Returns the binary that VMs with spec.streamNode install.",
	}, s.download)
}

func (s *Service) download(context.Context, *struct{}) (*rest.Stream, error) {
	missing := rest.NotFound("the server has no freehold-agent binary; see its --agent-binary flag")
	file, err := os.Open(s.Agent)
	if err != nil {
		return nil, missing
	}
	info, err := file.Stat()
	if err != nil || !info.Mode().IsRegular() {
		_ = file.Close()
		return nil, missing
	}
	return rest.Download("freehold-agent", info.Size(), file), nil
}

// checkAgent returns an error unless path is a Linux binary for architecture.
func checkAgent(path, architecture string) error {
	file, err := elf.Open(path)
	if err == nil {
		defer func() { _ = file.Close() }()
		machines := map[string]elf.Machine{"amd64": elf.EM_X86_64, "arm64": elf.EM_AARCH64}
		if file.Machine == machines[architecture] {
			return nil
		}
		err = fmt.Errorf("it is built for %s", file.Machine)
	}
	return fmt.Errorf("the server has no usable agent binary: %w; install freehold-agent for linux/%s as %s, or set --agent-binary", err, architecture, path)
}
