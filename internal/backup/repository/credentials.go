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

// Environment variables that locate credentials.
const (
	varProfile     = "AWS_PROFILE"
	varConfig      = "AWS_CONFIG_FILE"
	varCredentials = "AWS_SHARED_CREDENTIALS_FILE" //nolint:gosec // a variable name, not a secret
	varNoMetadata  = "AWS_EC2_METADATA_DISABLED"
	varRole        = "AWS_ROLE_ARN" // the role of a container with a web identity
	varKey         = "AWS_ACCESS_KEY_ID"
	varSecret      = "AWS_SECRET_ACCESS_KEY" //nolint:gosec // a variable name, not a secret
)

// roleVars lists the environment variables that tell a container where to get the credentials of its IAM
// role.
var roleVars = []string{"AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_WEB_IDENTITY_TOKEN_FILE"}

// credentialError explains why no credentials were found.
type credentialError struct{ err error }

func (e *credentialError) Error() string { return "no credentials: " + e.err.Error() }

func (e *credentialError) Unwrap() error { return e.err }

// credentialChain takes credentials from the first provider that has any. Its methods are not called
// concurrently.
type credentialChain struct {
	files []credentials.Provider // providers that read files or environment variables
	// The role provider gets the credentials of an IAM role from the metadata service of the container or
	// machine. It is nil if the environment turns that service off and names no role. The field roleVar holds
	// the name of the environment variable that selects the role, if any.
	role    credentials.Provider
	roleVar string

	retrieved bool
	found     credentials.Provider // the provider that succeeded; nil means anonymous access
}

func newCredentialChain(getenv func(string) string) *credentialChain {
	c := &credentialChain{files: []credentials.Provider{
		&credentials.EnvAWS{}, &profileProvider{getenv: getenv}, &credentials.EnvMinio{}, &credentials.FileMinioClient{},
	}}
	for _, name := range roleVars {
		if getenv(name) != "" {
			c.roleVar = name
		}
	}
	if c.roleVar != "" || !strings.EqualFold(getenv(varNoMetadata), "true") {
		c.role = &credentials.IAM{}
	}
	return c
}

// RetrieveWithCredContext implements [credentials.Provider]. If the AWS profile is faulty, it falls back to
// other files and variables, but not to an IAM role, which could be a different identity.
func (c *credentialChain) RetrieveWithCredContext(cc *credentials.CredContext) (credentials.Value, error) {
	c.retrieved = true
	var failed error
	for _, p := range c.files {
		value, err := p.RetrieveWithCredContext(cc)
		switch {
		case value.AccessKeyID != "" && value.SecretAccessKey != "":
			c.found = p
			return value, nil
		case value.AccessKeyID != "" || value.SecretAccessKey != "":
			err = &credentialError{errors.New("only one of the access key and its secret is set: set both")}
		}
		// Remember only a credentialError. Other errors just mean that this provider has no credentials file.
		if wrong, ok := errors.AsType[*credentialError](err); ok && failed == nil {
			failed = wrong
		}
	}
	if failed == nil && c.role != nil {
		value, err := c.role.RetrieveWithCredContext(cc)
		if err == nil {
			c.found = c.role
			return value, nil
		}
		if c.roleVar != "" {
			failed = &credentialError{fmt.Errorf("%s names a role: %w", c.roleVar, err)}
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
func (c *credentialChain) Retrieve() (credentials.Value, error) {
	return c.RetrieveWithCredContext(nil)
}

// IsExpired implements [credentials.Provider].
func (c *credentialChain) IsExpired() bool {
	return !c.retrieved || c.found != nil && c.found.IsExpired()
}

// profileProvider reads the AWS profile that AWS_PROFILE names.
type profileProvider struct {
	getenv func(string) string
	found  credentials.Provider
}

// RetrieveWithCredContext implements [credentials.Provider].
func (p *profileProvider) RetrieveWithCredContext(cc *credentials.CredContext) (credentials.Value, error) {
	home, err := os.UserHomeDir()
	if err != nil {
		home = "" // without a home directory, only the AWS_ variables can locate the files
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
			fmt.Errorf("%s names the profile %s, which is in neither %s nor %s", varProfile, name, config, keys),
		}
	}
	p.found = &credentials.FileAWSCredentials{Profile: name}
	command := section.Key("credential_process").String()
	if command != "" && !section.HasKey("aws_access_key_id") && !section.HasKey("sso_role_name") {
		p.found = &processProvider{command: command}
	}
	value, err := p.found.RetrieveWithCredContext(cc)
	if err != nil {
		return value, &credentialError{fmt.Errorf("profile %s: %w", name, err)}
	}
	// Without this error, the chain would go on to the role of the container or machine, which is another identity.
	role := cmp.Or(section.Key("role_arn").String(), files.Section("profile "+name).Key("role_arn").String())
	if value.AccessKeyID == "" && role != "" && role != p.getenv(varRole) {
		return value, &credentialError{fmt.Errorf("profile %s has role_arn, which is not supported: use another profile with "+
			"credential_process = aws configure export-credentials --format process --profile %[1]s", name)}
	}
	return value, nil
}

// Retrieve implements [credentials.Provider].
func (p *profileProvider) Retrieve() (credentials.Value, error) {
	return p.RetrieveWithCredContext(nil)
}

// IsExpired implements [credentials.Provider].
func (p *profileProvider) IsExpired() bool { return p.found == nil || p.found.IsExpired() }

// processProvider gets credentials by running the credential_process of a profile. The S3 client's own
// provider rejects a command without arguments.
type processProvider struct {
	credentials.Expiry

	command string
}

const (
	processTimeout = time.Minute
	// defaultCredentialTTL is how long credentials without an expiry are cached.
	defaultCredentialTTL = time.Hour
)

// RetrieveWithCredContext implements [credentials.Provider].
func (p *processProvider) RetrieveWithCredContext(*credentials.CredContext) (credentials.Value, error) {
	ctx, cancel := context.WithTimeout(context.Background(), processTimeout)
	defer cancel()
	var stderr bytes.Buffer
	c := exec.CommandContext(ctx, "sh", "-c", p.command) //nolint:gosec // the command comes from the user's own profile
	c.Stderr, c.WaitDelay = &stderr, time.Second
	out, err := c.Output()
	if err != nil {
		return credentials.Value{}, fmt.Errorf("credential_process %s: %w: %s", p.command, err, strings.TrimSpace(stderr.String()))
	}
	var got struct {
		AccessKeyID     string    `json:"AccessKeyId"`     //nolint:tagliatelle // as AWS writes it
		SecretAccessKey string    `json:"SecretAccessKey"` //nolint:tagliatelle // as AWS writes it
		SessionToken    string    `json:"SessionToken"`    //nolint:tagliatelle // as AWS writes it
		Expiration      time.Time `json:"Expiration"`      //nolint:tagliatelle // as AWS writes it
	}
	if err := json.Unmarshal(out, &got); err != nil || got.AccessKeyID == "" || got.SecretAccessKey == "" {
		// omit the output, which may contain secrets
		return credentials.Value{}, fmt.Errorf("credential_process %s: it printed no credentials", p.command)
	}
	if got.Expiration.IsZero() {
		got.Expiration = time.Now().Add(defaultCredentialTTL)
	}
	p.SetExpiration(got.Expiration, credentials.DefaultExpiryWindow)
	return credentials.Value{
		AccessKeyID: got.AccessKeyID, SecretAccessKey: got.SecretAccessKey, SessionToken: got.SessionToken,
		Expiration: got.Expiration, SignerType: credentials.SignatureV4,
	}, nil
}

// Retrieve implements [credentials.Provider].
func (p *processProvider) Retrieve() (credentials.Value, error) {
	return p.RetrieveWithCredContext(nil)
}
