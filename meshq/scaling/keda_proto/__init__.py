"""KEDA's external scaler contract: `externalscaler.proto` and the code that `make proto` generates from it."""
