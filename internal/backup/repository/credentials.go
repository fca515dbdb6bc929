package repository

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"net/http"
	"os"
	"os/exec"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	awshttp "github.com/aws/aws-sdk-go-v2/aws/transport/http"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/credentials/ec2rolecreds"
	"github.com/aws/aws-sdk-go-v2/credentials/processcreds"
	"github.com/minio/minio-go/v7/pkg/credentials"
)

// Environment variables that hold or locate credentials.
const (
	varProfile = "AWS_PROFILE"
	varKey     = "AWS_ACCESS_KEY_ID"
	varSecret  = "AWS_SECRET_ACCESS_KEY" //nolint:gosec // a variable name, not a secret
)

const (
	credentialTimeout = time.Minute
	// defaultCredentialTTL is how long credentials without an expiry are cached. A running node then notices a rotated key.
	defaultCredentialTTL = time.Minute
)

// credentialError explains why no credentials were found.
type credentialError struct{ err error }

func (e *credentialError) Error() string { return "no credentials: " + e.err.Error() }

func (e *credentialError) Unwrap() error { return e.err }

// credentialProvider gives the S3 client the credentials that the AWS SDK finds. The S3 client's own chain would ignore a
// faulty profile, and go on to the machine's role, which is another identity. Its methods are not called concurrently.
type credentialProvider struct {
	credentials.Expiry

	hadKeys     bool // so a later failure is an error, and not a reason for anonymous access
	isAnonymous bool
}

// RetrieveWithCredContext implements [credentials.Provider].
func (p *credentialProvider) RetrieveWithCredContext(cc *credentials.CredContext) (credentials.Value, error) {
	ctx, cancel := context.WithTimeout(cmp.Or(cc.Context, context.Background()), credentialTimeout)
	defer cancel()
	source, err := findAWSSource(ctx)
	if err != nil {
		return credentials.Value{}, &credentialError{err}
	}
	isUnconfigured := aws.IsCredentialsProvider(source, (*ec2rolecreds.Provider)(nil)) // the SDK's last resort
	if isUnconfigured {
		minioChain := credentials.Chain{Providers: []credentials.Provider{&credentials.EnvMinio{}, &credentials.FileMinioClient{}}}
		if value, err := minioChain.RetrieveWithCredContext(cc); value.AccessKeyID != "" {
			p.SetExpiration(time.Now().Add(defaultCredentialTTL), 0)
			return value, err
		}
	}
	keys, err := source.Retrieve(ctx)
	if p.isAnonymous = err != nil && ctx.Err() == nil && isUnconfigured && !p.hadKeys; p.isAnonymous {
		return credentials.Value{SignerType: credentials.SignatureAnonymous}, nil
	} else if err != nil {
		return credentials.Value{}, &credentialError{hideProcessOutput(err)}
	}
	if p.hadKeys = true; !keys.CanExpire {
		keys.Expires = time.Now().Add(defaultCredentialTTL)
	}
	p.SetExpiration(keys.Expires, credentials.DefaultExpiryWindow)
	return credentials.Value{
		AccessKeyID: keys.AccessKeyID, SecretAccessKey: keys.SecretAccessKey, SessionToken: keys.SessionToken,
		SignerType: credentials.SignatureV4,
	}, nil
}

// Retrieve implements [credentials.Provider].
func (p *credentialProvider) Retrieve() (credentials.Value, error) {
	return p.RetrieveWithCredContext(&credentials.CredContext{})
}

// IsExpired implements [credentials.Provider]. Anonymous access never expires, because a search can take seconds.
func (p *credentialProvider) IsExpired() bool { return !p.isAnonymous && p.Expiry.IsExpired() }

// findAWSSource returns the source of credentials that the AWS variables and files select.
func findAWSSource(ctx context.Context) (aws.CredentialsProvider, error) {
	if (os.Getenv(varKey) == "") != (os.Getenv(varSecret) == "") { // the SDK would ignore the one that is set
		return nil, errors.New("only one of " + varKey + " and " + varSecret + " is set: set both")
	}
	client := awshttp.NewBuildableClient().WithTransportOptions(func(t *http.Transport) {
		t.TLSClientConfig.RootCAs, _ = x509.SystemCertPool() // otherwise AWS_CA_BUNDLE would replace the system's CAs
	})
	c, err := config.LoadDefaultConfig(ctx, config.WithHTTPClient(client), config.WithDefaultRegion("us-east-1"))
	return c.Credentials, err
}

// hideProcessOutput replaces the SDK's error about the output of a credential_process, because it may quote secrets.
func hideProcessOutput(err error) error {
	_, isFromProcess := errors.AsType[*processcreds.ProviderError](err)
	if _, hasFailed := errors.AsType[*exec.ExitError](err); isFromProcess && !hasFailed {
		return errors.New("the profile's credential_process printed no valid credentials: run it, and check its output")
	}
	return err
}
