package repository

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"github.com/minio/minio-go/v7/pkg/credentials"
	"gopkg.in/ini.v1"
)

// Variables that say where credentials are.
const (
	varProfile     = "AWS_PROFILE"
	varConfig      = "AWS_CONFIG_FILE"
	varCredentials = "AWS_SHARED_CREDENTIALS_FILE" //nolint:gosec // a name
	varNoMachine   = "AWS_EC2_METADATA_DISABLED"
	varKey         = "AWS_ACCESS_KEY_ID"
	varSecret      = "AWS_SECRET_ACCESS_KEY" //nolint:gosec // a name
)

// roles are the variables by which a container is told where its role has credentials.
var roles = []string{"AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_WEB_IDENTITY_TOKEN_FILE"}

// credentialError says why there are no credentials.
type credentialError struct{ err error }

func (e *credentialError) Error() string { return "no credentials: " + e.err.Error() }

func (e *credentialError) Unwrap() error { return e.err }

// chain takes credentials from the first source that has some. Its methods are called by
// one goroutine at a time.
type chain struct {
	files []credentials.Provider // and variables
	// role asks the container or the machine. It is nil if nobody is to be asked, and named if
	// a variable says whom.
	role  credentials.Provider
	named string

	asked bool
	found credentials.Provider // nil: the store is asked without credentials
}

func newChain(getenv func(string) string) *chain {
	c := &chain{files: []credentials.Provider{
		&credentials.EnvAWS{}, &profile{getenv: getenv}, &credentials.EnvMinio{}, &credentials.FileMinioClient{},
	}}
	for _, name := range roles {
		if getenv(name) != "" {
			c.named = name
		}
	}
	if c.named != "" || !strings.EqualFold(getenv(varNoMachine), "true") {
		c.role = &credentials.IAM{}
	}
	return c
}

// RetrieveWithCredContext implements [credentials.Provider]. If the profile fails, only
// other files and variables may take its place: a role could be that of somebody else.
func (c *chain) RetrieveWithCredContext(cc *credentials.CredContext) (credentials.Value, error) {
	c.asked = true
	var failed error
	for _, p := range c.files {
		value, err := p.RetrieveWithCredContext(cc)
		switch {
		case value.AccessKeyID != "" && value.SecretAccessKey != "":
			c.found = p
			return value, nil
		case value.AccessKeyID != "" || value.SecretAccessKey != "":
			err = &credentialError{errors.New("an access key and its secret belong together, and one of them is not set")}
		}
		if wrong, ok := errors.AsType[*credentialError](err); ok && failed == nil { // else there is no such file
			failed = wrong
		}
	}
	if failed == nil && c.role != nil {
		value, err := c.role.RetrieveWithCredContext(cc)
		if err == nil {
			c.found = c.role
			return value, nil
		}
		if c.named != "" {
			failed = &credentialError{fmt.Errorf("%s names a role: %w", c.named, err)}
		} else if c.found != nil {
			failed = &credentialError{fmt.Errorf("the role of this machine: %w", err)}
		}
	}
	if failed != nil {
		return credentials.Value{}, failed
	}
	return credentials.Value{SignerType: credentials.SignatureAnonymous}, nil
}

// Retrieve implements [credentials.Provider].
func (c *chain) Retrieve() (credentials.Value, error) { return c.RetrieveWithCredContext(nil) }

// IsExpired implements [credentials.Provider].
func (c *chain) IsExpired() bool { return !c.asked || c.found != nil && c.found.IsExpired() }

// profile is the profile of the AWS tools that AWS_PROFILE names.
type profile struct {
	getenv func(string) string
	found  credentials.Provider
}

// RetrieveWithCredContext implements [credentials.Provider].
func (p *profile) RetrieveWithCredContext(cc *credentials.CredContext) (credentials.Value, error) {
	home, err := os.UserHomeDir()
	if err != nil {
		home = "" // then the variables name both files, or there are none
	}
	config := cmp.Or(p.getenv(varConfig), filepath.Join(home, ".aws", "config"))
	keys := cmp.Or(p.getenv(varCredentials), filepath.Join(home, ".aws", "credentials"))
	files, err := ini.LooseLoad(config, keys)
	if err != nil {
		return credentials.Value{}, &credentialError{fmt.Errorf("%s or %s: %w", config, keys, err)}
	}
	name := cmp.Or(p.getenv(varProfile), "default")
	section, err := files.GetSection("profile " + name)
	if own, missing := files.GetSection(name); missing == nil {
		section, err = own, nil
	}
	switch {
	case err != nil && p.getenv(varProfile) == "":
		return credentials.Value{}, nil
	case err != nil:
		return credentials.Value{}, &credentialError{
			fmt.Errorf("%s names the profile %s, which neither %s nor %s has", varProfile, name, config, keys),
		}
	}
	p.found = &credentials.FileAWSCredentials{Profile: name}
	command := section.Key("credential_process").String()
	if command != "" && !section.HasKey("aws_access_key_id") && !section.HasKey("sso_role_name") {
		p.found = &process{command: command}
	}
	value, err := p.found.RetrieveWithCredContext(cc)
	if err != nil {
		err = &credentialError{fmt.Errorf("profile %s: %w", name, err)}
	}
	return value, err
}

// Retrieve implements [credentials.Provider].
func (p *profile) Retrieve() (credentials.Value, error) { return p.RetrieveWithCredContext(nil) }

// IsExpired implements [credentials.Provider].
func (p *profile) IsExpired() bool { return p.found == nil || p.found.IsExpired() }

// process takes credentials from a program, as credential_process of a profile says. That
// of the client takes no program without arguments.
type process struct {
	credentials.Expiry

	command string
}

const (
	longestProcess = time.Minute
	// keptFor is how long credentials are used that do not say when they end.
	keptFor = time.Hour
)

// RetrieveWithCredContext implements [credentials.Provider].
func (p *process) RetrieveWithCredContext(*credentials.CredContext) (credentials.Value, error) {
	ctx, cancel := context.WithTimeout(context.Background(), longestProcess)
	defer cancel()
	var said bytes.Buffer
	c := exec.CommandContext(ctx, "sh", "-c", p.command) //nolint:gosec // the operator's own profile says so
	c.Stderr, c.WaitDelay = &said, time.Second
	out, err := c.Output()
	if err != nil {
		return credentials.Value{}, fmt.Errorf("credential_process %s: %w: %s", p.command, err, strings.TrimSpace(said.String()))
	}
	var got struct {
		AccessKeyID     string    `json:"AccessKeyId"`     //nolint:tagliatelle // as AWS writes it
		SecretAccessKey string    `json:"SecretAccessKey"` //nolint:tagliatelle // as AWS writes it
		SessionToken    string    `json:"SessionToken"`    //nolint:tagliatelle // as AWS writes it
		Expiration      time.Time `json:"Expiration"`      //nolint:tagliatelle // as AWS writes it
	}
	if err := json.Unmarshal(out, &got); err != nil || got.AccessKeyID == "" || got.SecretAccessKey == "" {
		return credentials.Value{}, fmt.Errorf("credential_process %s: it printed no credentials", p.command) // nor are they shown
	}
	if got.Expiration.IsZero() {
		got.Expiration = time.Now().Add(keptFor)
	}
	p.SetExpiration(got.Expiration, credentials.DefaultExpiryWindow)
	return credentials.Value{
		AccessKeyID: got.AccessKeyID, SecretAccessKey: got.SecretAccessKey, SessionToken: got.SessionToken,
		Expiration: got.Expiration, SignerType: credentials.SignatureV4,
	}, nil
}

// Retrieve implements [credentials.Provider].
func (p *process) Retrieve() (credentials.Value, error) { return p.RetrieveWithCredContext(nil) }
