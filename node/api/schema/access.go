package schema

import "time"

// Hearing says which nodes know of a change, by their names.
type Hearing struct {
	Known   []string `json:"known"`
	Unheard []string `json:"unheard,omitempty"`
}

// AccessState says whether the cluster is closed, and who has heard of that.
type AccessState struct {
	Hearing

	Closed *bool `json:"closed"`
}

// AccessToken is a token as operators see it, and as they ask for one.
type AccessToken struct {
	Token   string     `json:"token,omitempty"` // the text, told once
	Name    string     `json:"name,omitempty"`
	Role    string     `json:"role"`
	Buckets []string   `json:"buckets,omitempty"` // none: all
	Until   *time.Time `json:"until,omitempty"`   // none: for ever
	Rate    uint32     `json:"rate,omitempty"`    // requests a second at each node; none: any number
	Made    *time.Time `json:"made,omitempty"`
}
