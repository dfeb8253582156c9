package openstack

import (
	"net/http"
	"net/netip"
	"uuid"
)

type port struct {
	ID             string    `json:"id"`
	Name           string    `json:"name"`
	Description    string    `json:"description"`
	Status         string    `json:"status"`
	NetworkID      string    `json:"network_id"`
	DeviceID       string    `json:"device_id"`
	DeviceOwner    string    `json:"device_owner"`
	MAC            string    `json:"mac_address"`
	FixedIPs       []fixedIP `json:"fixed_ips"`
	SecurityGroups []string  `json:"security_groups"`
	AdminStateUp   bool      `json:"admin_state_up"`
	ProjectID      string    `json:"project_id"`
	Tags           []string  `json:"tags"`
}

type fixedIP struct {
	SubnetID string     `json:"subnet_id"`
	Address  netip.Addr `json:"ip_address"`
}

func (c *Cloud) neutron(mux *http.ServeMux) {
	listPredefined := func(path, list, name string) {
		mux.HandleFunc("GET /network/v2.0/"+path, func(w http.ResponseWriter, r *http.Request) {
			out := []any{}
			if matches(r, map[string]string{"name": name, "id": c.ids[name]}) {
				out = append(out, map[string]any{"id": c.ids[name], "name": name, "status": "ACTIVE", "admin_state_up": true, "subnets": []string{}})
			}
			writeJSON(w, http.StatusOK, map[string]any{list: out})
		})
	}
	listPredefined("networks", "networks", Network)
	listPredefined("security-groups", "security_groups", SecurityGroup)

	mux.HandleFunc("GET /network/v2.0/ports", func(w http.ResponseWriter, r *http.Request) {
		c.mu.Lock()
		defer c.mu.Unlock()
		out := []*port{}
		for _, p := range c.ports {
			if matches(r, map[string]string{"id": p.ID, "name": p.Name, "description": p.Description, "device_id": p.DeviceID, "network_id": p.NetworkID}) {
				out = append(out, p)
			}
		}
		writeJSON(w, http.StatusOK, map[string]any{"ports": out})
	})
	mux.HandleFunc("POST /network/v2.0/ports", func(w http.ResponseWriter, r *http.Request) {
		var in struct{ Port port }
		readJSON(w, r, &in)
		p := &in.Port
		if p.NetworkID != c.ids[Network] {
			notFound(w, "network")
			return
		}
		ip, err := address()
		if err != nil {
			http.Error(w, err.Error(), http.StatusConflict)
			return
		}
		p.ID = uuid.New().String()
		p.Status = "DOWN"
		p.ProjectID = "tenants"
		p.AdminStateUp = true
		p.Tags = []string{}
		p.MAC = mac(p.ID)
		p.FixedIPs = []fixedIP{{SubnetID: "subnet", Address: ip}}
		if p.SecurityGroups == nil {
			p.SecurityGroups = []string{"default"}
		}
		c.mu.Lock()
		defer c.mu.Unlock()
		c.ports[p.ID] = p
		writeJSON(w, http.StatusCreated, map[string]any{"port": p})
	})
	handlePort := func(method string, f func(w http.ResponseWriter, r *http.Request, p *port)) {
		mux.HandleFunc(method+" /network/v2.0/ports/{id}", func(w http.ResponseWriter, r *http.Request) {
			c.mu.Lock()
			defer c.mu.Unlock()
			p := c.ports[r.PathValue("id")]
			if p == nil {
				notFound(w, "port")
				return
			}
			f(w, r, p)
		})
	}
	handlePort("GET", func(w http.ResponseWriter, _ *http.Request, p *port) {
		writeJSON(w, http.StatusOK, map[string]any{"port": p})
	})
	handlePort("PUT", func(w http.ResponseWriter, r *http.Request, p *port) {
		in := struct{ Port *port }{p}
		readJSON(w, r, &in)
		writeJSON(w, http.StatusOK, map[string]any{"port": p})
	})
	handlePort("DELETE", func(w http.ResponseWriter, _ *http.Request, p *port) {
		delete(c.ports, p.ID)
		w.WriteHeader(http.StatusNoContent)
	})
}
