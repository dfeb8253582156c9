package openstack

import (
	"encoding/base64"
	"net/http"
	"time"
	"uuid"

	"freehold.dev/freehold/internal/talosim"
)

type server struct {
	ID, Name, Status string
	Metadata         map[string]string
	image, flavor    string
	userData         string
	port             *port
	created          time.Time
}

// UserData returns what the named server booted with, or "" if there is no such server.
func (c *Cloud) UserData(name string) string {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range c.servers {
		if s.Name == name {
			return s.userData
		}
	}
	return ""
}

type serverRequest struct {
	Server struct {
		Name        string
		ImageRef    string `json:"imageRef"`
		FlavorRef   string `json:"flavorRef"`
		UserData    string `json:"user_data"`
		ConfigDrive bool   `json:"config_drive"`
		Metadata    map[string]string
		Networks    []struct{ Port string }
		Volumes     []struct {
			UUID string
			Size int `json:"volume_size"`
		} `json:"block_device_mapping_v2"`
	}
}

func (c *Cloud) nova(mux *http.ServeMux) {
	flavors := []any{}
	for _, name := range []string{Flavor, LargeFlavor} {
		flavor := map[string]any{"id": c.ids[name], "name": name, "vcpus": 2, "ram": 4096, "disk": 20, "swap": "", "os-flavor-access:is_public": true}
		flavors = append(flavors, flavor)
		mux.HandleFunc("GET /compute/v2.1/flavors/"+c.ids[name], func(w http.ResponseWriter, _ *http.Request) {
			writeJSON(w, http.StatusOK, map[string]any{"flavor": flavor})
		})
	}
	mux.HandleFunc("GET /compute/v2.1/flavors/detail", func(w http.ResponseWriter, _ *http.Request) {
		writeJSON(w, http.StatusOK, map[string]any{"flavors": flavors})
	})
	mux.HandleFunc("POST /compute/v2.1/servers", c.createServer)
	handleServer := func(pattern string, f func(w http.ResponseWriter, r *http.Request, s *server)) {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
			c.mu.Lock()
			defer c.mu.Unlock()
			s := c.servers[r.PathValue("id")]
			if s == nil {
				notFound(w, "server")
				return
			}
			f(w, r, s)
		})
	}
	handleServer("GET /compute/v2.1/servers/{id}", func(w http.ResponseWriter, _ *http.Request, s *server) {
		writeJSON(w, http.StatusOK, map[string]any{"server": s.wire()})
	})
	handleServer("GET /compute/v2.1/servers/{id}/metadata", func(w http.ResponseWriter, _ *http.Request, s *server) {
		writeJSON(w, http.StatusOK, map[string]any{"metadata": s.Metadata})
	})
	handleServer("GET /compute/v2.1/servers/{id}/tags", func(w http.ResponseWriter, _ *http.Request, _ *server) {
		writeJSON(w, http.StatusOK, map[string]any{"tags": []string{}})
	})
	handleServer("DELETE /compute/v2.1/servers/{id}", func(w http.ResponseWriter, _ *http.Request, s *server) {
		c.remove(s)
		w.WriteHeader(http.StatusNoContent)
	})
}

// Delete deletes a server out of band, leaving its port.
func (c *Cloud) Delete(name string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range c.servers {
		if s.Name == name {
			c.remove(s)
		}
	}
}

func (c *Cloud) remove(s *server) {
	delete(c.servers, s.ID)
	_ = c.sim.Remove(s.port.FixedIPs[0].Address)
	s.port.DeviceID = ""
	s.port.DeviceOwner = ""
	s.port.Status = "DOWN"
}

// createServer boots a machine at the address of its port.
func (c *Cloud) createServer(w http.ResponseWriter, r *http.Request) {
	var in serverRequest
	readJSON(w, r, &in)
	data, err := base64.StdEncoding.DecodeString(in.Server.UserData)
	badRequest := func(message string) {
		writeJSON(w, http.StatusBadRequest, map[string]any{"badRequest": map[string]any{"code": 400, "message": message}})
	}
	c.mu.Lock()
	image := in.Server.ImageRef
	if len(in.Server.Volumes) == 1 {
		image = in.Server.Volumes[0].UUID
	}
	var p *port
	if len(in.Server.Networks) == 1 {
		p = c.ports[in.Server.Networks[0].Port]
	}
	knownFlavor := in.Server.FlavorRef == c.ids[Flavor] || in.Server.FlavorRef == c.ids[LargeFlavor]
	switch {
	case err != nil || !in.Server.ConfigDrive:
		badRequest("user_data is not base64, or there is no config drive")
	case image != c.ids[Image] || !knownFlavor:
		badRequest("no such image or flavor")
	case p == nil:
		badRequest("exactly one port is required")
	case p.DeviceID != "":
		badRequest("Port " + p.ID + " is still in use.")
	default:
		s := &server{
			ID: uuid.New().String(), Name: in.Server.Name, Status: "ACTIVE", Metadata: in.Server.Metadata,
			image: in.Server.ImageRef, flavor: in.Server.FlavorRef, userData: string(data), port: p, created: time.Now().UTC(),
		}
		if c.failures > 0 {
			c.failures--
			s.Status = "ERROR"
		} else if _, err := c.sim.Add(talosim.MachineSpec{Address: p.FixedIPs[0].Address, UUID: s.ID, UserData: string(data)}); err != nil {
			badRequest(err.Error())
			break
		}
		p.DeviceID = s.ID
		p.DeviceOwner = "compute:nova"
		p.Status = "ACTIVE"
		c.servers[s.ID] = s
		c.booted++
		if held := c.held; held != nil {
			c.mu.Unlock()
			select {
			case <-held:
			case <-r.Context().Done():
			}
			c.mu.Lock()
		}
		writeJSON(w, http.StatusAccepted, map[string]any{"server": map[string]any{"id": s.ID, "links": []any{}}})
	}
	c.mu.Unlock()
}

func (s *server) wire() map[string]any {
	var image any = ""
	if s.image != "" {
		image = map[string]any{"id": s.image}
	}
	v := map[string]any{
		"id": s.ID, "name": s.Name, "status": s.Status, "metadata": s.Metadata, "image": image, "flavor": map[string]any{"id": s.flavor},
		"created": s.created.Format(time.RFC3339), "updated": s.created.Format(time.RFC3339), "tenant_id": "tenants", "user_id": "freehold",
		"config_drive": "True", "security_groups": []any{map[string]any{"name": SecurityGroup}}, "OS-EXT-AZ:availability_zone": "nova",
		"addresses": map[string]any{Network: []any{map[string]any{
			"addr": s.port.FixedIPs[0].Address, "version": 4, "OS-EXT-IPS:type": "fixed", "OS-EXT-IPS-MAC:mac_addr": s.port.MAC,
		}}},
	}
	if s.Status == "ERROR" {
		v["fault"] = map[string]any{"code": 500, "message": "No valid host was found."}
	}
	return v
}
