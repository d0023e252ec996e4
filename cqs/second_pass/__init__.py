"""What gradients and attention maps share: both compute the weights again, from the log-sum-exp."""
