"""The services that juneau itself provides. They use only what any service may use."""
