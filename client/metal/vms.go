package metal

import (
	"context"
	"net"
	"net/http"
	"net/url"
	"strconv"

	"github.com/coder/websocket"

	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/client/internal/httpapi"
)

func vmPath(id string) string { return "/v1/vms/" + url.PathEscape(id) }

// CreateVM creates a VM. Repeating the call refreshes its signed image URLs; any other change to
// spec is a conflict. A VM that does not fit is accepted and reports an observed error.
func (c *Client) CreateVM(ctx context.Context, id string, spec metalv1.VMSpec) (*metalv1.VM, error) {
	spec.Network = withRuleLists(spec.Network)
	return call[metalv1.VM](ctx, c, http.MethodPut, vmPath(id), spec)
}

// GetVM returns a VM.
func (c *Client) GetVM(ctx context.Context, id string) (*metalv1.VM, error) {
	return call[metalv1.VM](ctx, c, http.MethodGet, vmPath(id), nil)
}

// ListVMs returns all VMs on the host, sorted by ID.
func (c *Client) ListVMs(ctx context.Context) ([]metalv1.VM, error) {
	var list metalv1.VMList
	_, err := c.do(ctx, http.MethodGet, "/v1/vms", nil, &list)
	return list.VMs, err
}

// GetUsage returns a VM's resource usage, or nil if it has no process.
func (c *Client) GetUsage(ctx context.Context, id string) (*metalv1.Usage, error) {
	var v metalv1.VM
	_, err := c.do(ctx, http.MethodGet, vmPath(id)+"?usage=true", nil, &v)
	return v.Usage, err
}

// ListUsage returns the resource usage of the VMs that have a process, keyed by ID.
func (c *Client) ListUsage(ctx context.Context) (map[string]metalv1.Usage, error) {
	var list metalv1.VMList
	if _, err := c.do(ctx, http.MethodGet, "/v1/vms?usage=true", nil, &list); err != nil {
		return nil, err
	}
	usage := map[string]metalv1.Usage{}
	for _, v := range list.VMs {
		if v.Usage != nil {
			usage[v.ID] = *v.Usage
		}
	}
	return usage, nil
}

// GetSerialLog returns a page of a VM's serial output. It starts at offset or, unless tail is negative,
// that many lines before the end.
func (c *Client) GetSerialLog(ctx context.Context, id string, offset int64, tail int) (*metalv1.SerialLog, error) {
	query := "?offset=" + strconv.FormatInt(offset, 10) + "&tail=" + strconv.Itoa(tail)
	return call[metalv1.SerialLog](ctx, c, http.MethodGet, vmPath(id)+"/log"+query, nil)
}

// DeleteVM starts tearing down a VM. GetVM returns the VM until the teardown is complete.
func (c *Client) DeleteVM(ctx context.Context, id string) (*metalv1.VM, error) {
	return call[metalv1.VM](ctx, c, http.MethodDelete, vmPath(id), nil)
}

// RestartVM requests one restart. The desired power state must be running.
func (c *Client) RestartVM(ctx context.Context, id string) (*metalv1.VM, error) {
	return call[metalv1.VM](ctx, c, http.MethodPost, vmPath(id)+"/restart", nil)
}

// SetPower sets the desired power state. Setting it to running also starts a guest that powered
// itself off.
func (c *Client) SetPower(ctx context.Context, id string, state metalv1.PowerState) (*metalv1.VM, error) {
	return call[metalv1.VM](ctx, c, http.MethodPut, vmPath(id)+"/power", metalv1.Power{State: state})
}

// SetCompute sets CPU and memory, which take effect at the VM's next start. It fails with
// [metalv1.CodeInsufficientCapacity] if a memory increase does not fit.
func (c *Client) SetCompute(ctx context.Context, id string, compute metalv1.Compute) (*metalv1.VM, error) {
	return call[metalv1.VM](ctx, c, http.MethodPut, vmPath(id)+"/compute", compute)
}

// SetDisk grows the disk to sizeMiB. It fails with [metalv1.CodeInsufficientCapacity] if the
// increase does not fit.
func (c *Client) SetDisk(ctx context.Context, id string, sizeMiB int64) (*metalv1.VM, error) {
	return call[metalv1.VM](ctx, c, http.MethodPut, vmPath(id)+"/disk", metalv1.Disk{DiskMiB: sizeMiB})
}

// SetDiskWithLimits is like SetDisk, but also replaces the disk's limits. To change only the limits,
// pass the current size.
func (c *Client) SetDiskWithLimits(ctx context.Context, id string, sizeMiB int64, limits metalv1.DiskLimits) (*metalv1.VM, error) {
	return call[metalv1.VM](ctx, c, http.MethodPut, vmPath(id)+"/disk", metalv1.Disk{DiskMiB: sizeMiB, Limits: &limits})
}

// SetNetwork replaces the whole network configuration, including the firewall. Egress must be set.
func (c *Client) SetNetwork(ctx context.Context, id string, spec metalv1.NetworkSpec) (*metalv1.VM, error) {
	return call[metalv1.VM](ctx, c, http.MethodPut, vmPath(id)+"/network", metalv1.NetworkReplacement(withRuleLists(spec)))
}

// withRuleLists replaces nil firewall rule lists with empty ones, because the API rejects null.
func withRuleLists(spec metalv1.NetworkSpec) metalv1.NetworkSpec {
	spec.Firewall.Ingress = nonNil(spec.Firewall.Ingress)
	spec.Firewall.Egress = nonNil(spec.Firewall.Egress)
	return spec
}

// SetSSHKeys replaces the VM's SSH keys and reports whether the running guest has installed them.
// If not, the replaced keys may still log in until Observed.SSHKeysPending is false.
func (c *Client) SetSSHKeys(ctx context.Context, id string, keys []string) (vm *metalv1.VM, applied bool, err error) {
	status, err := c.do(ctx, http.MethodPut, vmPath(id)+"/ssh-keys", metalv1.SSHKeys{SSHKeys: nonNil(keys)}, &vm)
	return vm, status == http.StatusOK, err
}

// SetMetadata replaces the VM's metadata and reports whether the running guest has read it.
func (c *Client) SetMetadata(ctx context.Context, id string, metadata map[string]string) (vm *metalv1.VM, applied bool, err error) {
	if metadata == nil {
		metadata = map[string]string{}
	}
	status, err := c.do(ctx, http.MethodPut, vmPath(id)+"/metadata", metalv1.Metadata{Metadata: metadata}, &vm)
	return vm, status == http.StatusOK, err
}

// GetManifest returns a VM's manifest, whose sequence number is 0 if it has none.
func (c *Client) GetManifest(ctx context.Context, id string) (*metalv1.Manifest, error) {
	return call[metalv1.Manifest](ctx, c, http.MethodGet, vmPath(id)+"/manifest", nil)
}

// SetManifest replaces a VM's manifest, which does not affect the guest. It fails with
// [metalv1.CodeConflict] if the stored manifest has a higher sequence number.
func (c *Client) SetManifest(ctx context.Context, id string, m metalv1.Manifest) (*metalv1.VM, error) {
	return call[metalv1.VM](ctx, c, http.MethodPut, vmPath(id)+"/manifest", m)
}

// OpenConsole opens a console with a single-use token. Binary messages carry terminal data, and a
// text message such as {"resize":{"cols":80,"rows":24}} sets the size. The caller must close the
// connection; ctx covers only the handshake.
func (c *Client) OpenConsole(ctx context.Context, id string, mode metalv1.ConsoleMode, token string) (*websocket.Conn, error) {
	return c.http.OpenWebSocket(ctx, httpapi.Request{
		Method: http.MethodGet,
		Path:   vmPath(id) + "/console?mode=" + url.QueryEscape(string(mode)),
		Header: http.Header{metalv1.ConsoleTokenHeader: {token}},
	})
}

// OpenLocalConsole is like [Client.OpenConsole], but connects to the console.sock file in metald's
// base directory. It requires root instead of a certificate and token.
func OpenLocalConsole(ctx context.Context, socketPath, id string, mode metalv1.ConsoleMode) (*websocket.Conn, error) {
	return local(socketPath).OpenConsole(ctx, id, mode, "")
}

// DeleteLocalVM is like [Client.DeleteVM], but connects like [OpenLocalConsole]. With force, it
// also deletes a VM that a migration has locked.
func DeleteLocalVM(ctx context.Context, socketPath, id string, force bool) error {
	_, err := local(socketPath).do(ctx, http.MethodDelete, vmPath(id)+"?force="+strconv.FormatBool(force), nil, nil)
	return err
}

// AllowLocalManagement gives a VM management access. It connects like [OpenLocalConsole].
func AllowLocalManagement(ctx context.Context, socketPath, id string) error {
	_, err := local(socketPath).do(ctx, http.MethodPut, vmPath(id)+"/management-access", nil, nil)
	return err
}

func local(socketPath string) *Client {
	transport := &http.Transport{
		DisableKeepAlives: true,
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return (&net.Dialer{}).DialContext(ctx, "unix", socketPath)
		},
	}
	return New("http://localhost", &http.Client{Transport: transport})
}

// SetDevices replaces a VM's devices, from its next start, and its discs, at once. Repeating the call
// refreshes the signed URLs.
func (c *Client) SetDevices(ctx context.Context, id string, update metalv1.DeviceUpdate) (*metalv1.VM, error) {
	update.CDs = nonNil(update.CDs)
	return call[metalv1.VM](ctx, c, http.MethodPut, vmPath(id)+"/devices", update)
}
