//go:build !nocloud

package secretstore

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"time"

	awssdk "github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/service/secretsmanager"
	"github.com/aws/smithy-go"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/secretpath"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
)

// aws stores the key as the current version of a secret in AWS Secrets Manager. An operator must create the
// secret, because a node should not choose its KMS key, policy and replicas.
type aws struct{ AWS }

// Put implements Store.
func (a aws) Put(ctx context.Context, secret keyring.ProvisioningSecret) error {
	client, err := a.client(ctx)
	if err != nil {
		return fault.New(fault.Invalid, "aws_secrets_manager: %w", err)
	}

	// The token becomes the version ID, so writing the same key again does not create a second version.
	token := sha256.Sum256([]byte("iapmesh/rotate/v1/" + secret.ID()))
	written, err := client.PutSecretValue(ctx, &secretsmanager.PutSecretValueInput{
		SecretId: &a.SecretID, SecretString: awssdk.String(secret.String()),
		ClientRequestToken: awssdk.String(hex.EncodeToString(token[:])),
	})
	if err != nil {
		return a.failed(err)
	}

	stored, err := a.readBack(ctx, client, written.VersionId)
	switch {
	case code(err) == notFound:
		return fault.New(fault.Unavailable, "aws_secrets_manager %s: the new version was written, but cannot be "+
			"read yet", a.SecretID)
	case code(err) == "AccessDeniedException": // a write-only role is fine
		return nil
	case err == nil && awssdk.ToString(stored.SecretString) != secret.String():
		err = errReadBack
	}
	if err != nil {
		return a.failed(err)
	}
	return nil
}

const notFound = "ResourceNotFoundException"

// readBack reads a version that was just written. Secrets Manager is eventually consistent, so readBack
// retries for about 3s while the version is not found.
func (a aws) readBack(
	ctx context.Context, client *secretsmanager.Client, version *string,
) (*secretsmanager.GetSecretValueOutput, error) {
	pause := wait.Backoff{First: 100 * time.Millisecond, Max: 2 * time.Second}
	for {
		stored, err := client.GetSecretValue(ctx, &secretsmanager.GetSecretValueInput{SecretId: &a.SecretID,
			VersionId: version})
		if code(err) != notFound || pause.Pause() == pause.Max {
			return stored, err
		}
		if wait.Sleep(ctx, pause.Next()) != nil {
			return nil, err
		}
	}
}

func (a aws) client(ctx context.Context) (*secretsmanager.Client, error) {
	h, err := httpClient(a.CAFile)
	if err != nil {
		return nil, err
	}
	c, err := config.LoadDefaultConfig(ctx, config.WithRegion(a.Region))
	if err != nil {
		return nil, err
	}
	return secretsmanager.NewFromConfig(c, func(o *secretsmanager.Options) {
		o.HTTPClient = h
		o.BaseEndpoint = nil // ignore the environment: the secret must go to the configured endpoint
		if a.Endpoint != "" {
			o.BaseEndpoint = &a.Endpoint
		}
	}), nil
}

func (a aws) failed(err error) error {
	kind := fault.Unavailable
	switch {
	case code(err) == notFound:
		return fault.New(fault.Invalid, "aws_secrets_manager %s: the secret does not exist in %s: create it "+
			"first",
			a.SecretID, a.Region)
	case code(err) == "AccessDeniedException":
		kind = fault.Denied
	}
	return fault.New(kind, "aws_secrets_manager %s: %w", a.SecretID, secretpath.FromSDK(err))
}

// code returns the AWS error code of err, or "" if err is not a response from AWS.
func code(err error) string {
	if refused, ok := errors.AsType[smithy.APIError](err); ok {
		return refused.ErrorCode()
	}
	return ""
}
